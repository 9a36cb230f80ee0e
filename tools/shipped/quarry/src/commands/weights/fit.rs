//! Decides whether the servers of one version could take another. No I/O.

use quarry_client::weights::{HeldVersion, Tensor};
use quarry_tools_common::exit::{Code, Failure};
use std::collections::BTreeMap;

/// What the fit of a version depends on.
pub(super) enum Kind {
    /// Servers load each version of an adapter afresh, so its rank and its layers may change.
    Adapter,
    Model(Vec<Tensor>),
}

impl Kind {
    pub(super) fn new(is_adapter: bool, tensors: &[Tensor]) -> Self {
        if is_adapter { Self::Adapter } else { Self::Model(tensors.to_vec()) }
    }

    pub(super) fn of(version: &HeldVersion) -> Self {
        Self::new(version.is_adapter(), version.tensors())
    }

    /// Refuses a version that the servers of this one could not take.
    pub(super) fn check_successor(&self, next: &Self) -> Result<(), Failure> {
        let why = match (self, next) {
            (Self::Adapter, Self::Adapter) => return Ok(()),
            (Self::Model(current), Self::Model(offered)) => return check_fit(current, offered),
            (Self::Adapter, Self::Model(_)) => "the new version is a whole model, but the current one is an adapter",
            (Self::Model(_), Self::Adapter) => "the new version is an adapter, but the current one is a whole model",
        };
        Err(Failure::new(Code::Conflict, why).hint("give an adapter and its base model different names"))
    }
}

fn check_fit(current: &[Tensor], offered: &[Tensor]) -> Result<(), Failure> {
    let (current, offered) = (by_name(current), by_name(offered));
    let fits = |name: &str| match (current.get(name), offered.get(name)) {
        (Some(old), Some(new)) => old.shape == new.shape && (old.dtype == new.dtype || is_plain(old) && is_plain(new)),
        _ => is_optional(name),
    };
    let Some(name) = current.keys().chain(offered.keys()).find(|name| !fits(name)) else { return Ok(()) };
    let [old, new] = [&current, &offered]
        .map(|it| it.get(name).map_or_else(|| "absent".to_owned(), |it| format!("{} {:?}", it.dtype, it.shape)));
    let why = format!("the tensor {name:?} is {new} in the new version, but {old} in the current one");
    Err(Failure::new(Code::Conflict, why).hint("to replace the model, pass --force and restart the servers"))
}

fn by_name(tensors: &[Tensor]) -> BTreeMap<&str, &Tensor> {
    tensors.iter().map(|tensor| (tensor.name.as_str(), tensor)).collect()
}

/// A model's files and its trainer often disagree about these. Only a server knows whether its model needs them.
fn is_optional(name: &str) -> bool {
    name.ends_with("lm_head.weight") || name.split('.').any(|part| matches!(part, "rotary_emb" | "mtp"))
}

/// Whether a server can cast it without a scale.
fn is_plain(tensor: &Tensor) -> bool {
    matches!(tensor.dtype.as_str(), "F16" | "BF16" | "F32" | "F64")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_adapter_may_change_its_tensors_but_not_its_kind() {
        let kind = |is_adapter, rank| Kind::new(is_adapter, &[Tensor::new("a", "BF16", [rank, 3])]);
        assert!(kind(true, 8).check_successor(&kind(true, 16)).is_ok());
        for (old, new) in [(true, false), (false, true)] {
            let refusal = kind(old, 8).check_successor(&kind(new, 8)).unwrap_err().to_string();
            assert!(refusal.contains("an adapter") && refusal.contains("a whole model"), "{refusal}");
        }
    }

    #[test]
    fn only_optional_tensors_and_the_width_of_a_plain_float_may_change() {
        let (a, b) = (Tensor::new("a", "BF16", [2, 3]), Tensor::new("b", "BF16", [2]));
        let fit = |others: &[Tensor]| check_fit(&[a.clone(), b.clone()], &[std::slice::from_ref(&a), others].concat());
        assert!(fit(&[Tensor::new("b", "F32", [2]), Tensor::new("lm_head.weight", "F32", [2])]).is_ok());
        for (others, cause) in [
            (vec![], r#""b" is absent in the new version"#),
            (vec![b.clone(), Tensor::new("c", "BF16", [2])], "but absent in the current one"),
            (vec![Tensor::new("b", "BF16", [3])], "BF16 [3] in the new version, but BF16 [2]"),
            (vec![Tensor::new("b", "F8_E4M3", [2])], "F8_E4M3 [2] in the new version"),
        ] {
            let refusal = fit(&others).unwrap_err().to_string();
            assert!(refusal.contains(cause), "{refusal}");
        }
    }
}
