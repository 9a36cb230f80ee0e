//! Decides whether an import may replace the current version. No I/O.

use quarry_client::weights::{Rewind, VersionId};
use quarry_tools_common::exit::{Code, Failure};

/// The options of an import.
#[derive(Clone, Copy)]
pub(crate) struct Request {
    pub(crate) step: Option<u64>,
    pub(crate) rewind: Rewind,
    pub(crate) force: bool,
    pub(crate) is_adapter: bool,
}

/// The model's current version.
#[derive(Clone, Copy)]
pub(super) struct Current {
    pub(super) id: VersionId,
    pub(super) is_lost: bool,
}

#[derive(PartialEq, Eq, Debug)]
pub(super) enum Decision {
    Publish {
        step: u64,
    },
    /// The import repeats the one that has published `imported`, and changes nothing.
    Skip {
        imported: VersionId,
    },
}

/// `imported` is the version of the model's last import, if that had the same tensors and files.
pub(super) fn decide(request: Request, current: Current, imported: Option<VersionId>) -> Result<Decision, Failure> {
    let Current { id, is_lost } = current;
    if request.force {
        return Ok(Decision::Publish { step: request.step.unwrap_or_else(|| id.step().saturating_add(1)) });
    }
    let imported = imported.filter(|imported| request.step.is_none_or(|step| step == imported.step()));
    // The receipt is usually lost with the version, and the step then shows that no training has followed.
    if is_lost && (imported == Some(id) || request.step.unwrap_or(0) == id.step()) {
        return Ok(Decision::Publish { step: id.step() });
    }
    match (request.step, imported) {
        (Some(step), _) if request.rewind == Rewind::Allow && imported != Some(id) => Ok(Decision::Publish { step }),
        (_, Some(imported)) => Ok(Decision::Skip { imported }),
        (Some(step), None) if step > id.step() => Ok(Decision::Publish { step }),
        (step, None) => {
            let remedy = if step.is_some_and(|step| step < id.step()) { "--rewind" } else { "--force" };
            let why = format!("the model already has version {id}, and this import would replace it on all servers");
            Err(Failure::new(Code::Conflict, why).hint(format!("to do that, pass {remedy} or a later --step")))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PLAIN: Request = Request { step: None, rewind: Rewind::Refuse, force: false, is_adapter: false };

    fn id(step: u64) -> VersionId {
        format!("{step}-1").parse().unwrap()
    }

    fn at(step: u64) -> Request {
        Request { step: Some(step), ..PLAIN }
    }

    fn whole(step: u64) -> Current {
        Current { id: id(step), is_lost: false }
    }

    #[test]
    fn only_a_caller_who_says_so_replaces_the_current_version() {
        for request in [PLAIN, at(0), at(46), Request { rewind: Rewind::Allow, ..PLAIN }] {
            assert_eq!(decide(request, whole(46), None).unwrap_err().code, Code::Conflict);
        }
        let (force, rewind) = (Request { force: true, ..PLAIN }, Request { rewind: Rewind::Allow, ..at(0) });
        for (request, step) in [(force, 47), (at(50), 50), (rewind, 0)] {
            for imported in [None, Some(id(0))] {
                assert_eq!(decide(request, whole(46), imported).unwrap(), Decision::Publish { step });
            }
        }
    }

    #[test]
    fn a_repeated_import_changes_nothing_even_after_training_or_a_rollback() {
        for request in [PLAIN, at(5)] {
            for current in [whole(4), whole(5), whole(46), Current { is_lost: true, ..whole(46) }] {
                assert_eq!(decide(request, current, Some(id(5))).unwrap(), Decision::Skip { imported: id(5) });
            }
        }
    }

    #[test]
    fn a_lost_version_is_imported_again_unless_it_was_trained() {
        let lost = |step| Current { is_lost: true, ..whole(step) };
        assert_eq!(decide(PLAIN, lost(0), None).unwrap(), Decision::Publish { step: 0 });
        assert_eq!(decide(at(5), lost(5), None).unwrap(), Decision::Publish { step: 5 });
        assert_eq!(decide(PLAIN, lost(5), Some(id(5))).unwrap(), Decision::Publish { step: 5 });
        assert!(decide(PLAIN, lost(46), None).is_err());
    }
}
