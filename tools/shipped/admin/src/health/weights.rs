//! Describes the findings of the directory leader's survey of live weights. No I/O.
//!
//! Servers choose their names and errors, so those are quoted.

use quarry_proto::v1;
use quarry_tools_common::output::plural;

/// Lost versions, and servers that refuse theirs. Neither ends without a user's help.
pub(super) fn problems(models: &[v1::ModelStatus]) -> Vec<String> {
    let mut problems = Vec::new();
    for model in models {
        let url = url(model);
        if model.is_current_lost {
            problems.push(format!(
                "the current version {} of {url} is lost, so no server can load it: publish, import or copy one, or remove the model",
                model.current
            ));
        }
        if !model.lost_tags.is_empty() {
            let tags = model.lost_tags.iter().map(|tag| format!("{tag:?}")).collect::<Vec<_>>().join(", ");
            problems.push(format!(
                "{url} has lost the version with the tag {tags}: copy it back, or move or remove the tag"
            ));
        }
        problems.extend(describe(model, model.refusing.as_ref(), "refusing the version to serve"));
    }
    problems
}

/// Servers that lag or have fallen silent.
#[must_use]
pub fn warnings(models: &[v1::ModelStatus]) -> Vec<String> {
    let of = |it: &v1::ModelStatus| {
        [describe(it, it.lagging.as_ref(), "lagging"), describe(it, it.silent.as_ref(), "that stopped reporting")]
    };
    models.iter().flat_map(of).flatten().collect()
}

fn describe(model: &v1::ModelStatus, group: Option<&v1::ServerGroup>, condition: &str) -> Option<String> {
    let v1::ServerGroup { count, names, error } = group?;
    let more = if *count as usize > names.len() { " and more" } else { "" };
    let names = names.iter().map(|name| format!("{name:?}")).collect::<Vec<_>>().join(", ");
    let error = if error.is_empty() { String::new() } else { format!("; the first reports {error:?}") };
    Some(format!("{} has {} {condition}: {names}{more}{error}", url(model), plural(*count, "server")))
}

fn url(model: &v1::ModelStatus) -> String {
    format!("the model quarry://{}/{}", model.namespace, model.model)
}
