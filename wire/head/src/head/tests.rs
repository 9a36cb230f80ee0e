//! The steps of a head, one rule at a time.

use super::*;
use crate::version::TAG_BYTES_MAX;
use quarry_wire::limits::HEAD_BYTES_MAX;

const OLD: Trainer = Trainer { claim: 1, has_claimed: true };
const NEW: Trainer = Trainer { claim: 2, has_claimed: false };

fn version(step: u64) -> VersionInfo {
    let id = VersionId { step, random: step + 100 };
    VersionInfo { id, bytes: 8, published_ms: 0, revision: step, values: 2, manifest_parts: 1 }
}

const NONE: &Reports = &Reports { served: Vec::new(), unsure_up_to: 0 };

fn reports(served: &[u64], unsure_up_to: u64) -> Reports {
    Reports { served: served.iter().map(|step| version(*step).id).collect(), unsure_up_to }
}

fn publish(head: Head, steps: &[u64], reports: &Reports) -> Head {
    let publish = |head: Head, step: &u64| {
        head.begin(OLD, version(*step).id, Rewind::Refuse).unwrap().commit(OLD, version(*step), reports).unwrap()
    };
    steps.iter().fold(head, publish)
}

fn published(steps: &[u64]) -> Head {
    publish(Head::default(), steps, NONE)
}

fn steps(head: &Head) -> Vec<u64> {
    head.versions.iter().map(|version| version.id.step).collect()
}

#[test]
fn the_newest_served_version_stays_until_a_newer_one_is_served() {
    let head = publish(published(&[1, 2]), &[3], &reports(&[1, 2, 9], 0));
    let head = publish(head, &[4, 5], &reports(&[1], 0));
    assert_eq!((steps(&head), head.spare(), head.write_format()), (vec![2, 4, 5], 0, WRITE_FORMAT_SERVED));
    assert_eq!(steps(&publish(head.clone(), &[6], &reports(&[2, 4], 0))), [4, 5, 6]);
    assert_eq!(steps(&publish(head.clone(), &[6], &reports(&[2, 5], 0))), [5, 6]);
    let rolled_back = head.activate(OLD, version(2).id).unwrap();
    assert_eq!(steps(&publish(rolled_back, &[6, 7], NONE)), [2, 6, 7]);
}

#[test]
fn a_version_whose_report_a_new_leader_may_lack_is_not_retired() {
    let head = publish(publish(published(&[1]), &[2, 3], &reports(&[1], 0)), &[4, 5, 6], &reports(&[], 3));
    assert_eq!((steps(&head), head.spare()), (vec![1, 2, 3, 5, 6], 2));
    let running = head.begin(OLD, version(7).id, Rewind::Refuse).unwrap();
    assert_eq!(steps(&running.settle(version(7).attempt(), &reports(&[3], 3))), [3, 5, 6]);
    assert_eq!(steps(&running.settle(version(7).attempt(), NONE)), [1, 5, 6]);
    assert_eq!(running.settle(version(6).attempt(), NONE), running);
    assert_eq!(publish(head, &[7, 8, 9], &reports(&[], 9)).spare(), SPARE_MAX);
}

#[test]
fn the_last_two_versions_stay_and_a_repeated_commit_changes_nothing() {
    let head = published(&[1, 2, 3]);
    assert_eq!(head.versions, [version(2), version(3)]);
    assert!(head.has_retired(version(1).attempt()));
    assert!(head.has_retired(Attempt { revision: 1, ..version(2).attempt() }), "an earlier attempt with that ID");
    assert_eq!(head.commit(OLD, version(2), NONE).unwrap(), head);
}

#[test]
fn a_new_trainer_fences_the_old_one_and_retires_its_attempt() {
    let running = published(&[1]).begin(OLD, version(2).id, Rewind::Refuse).unwrap();
    assert!(!running.has_retired(version(2).attempt()));
    let head = running.begin(NEW, version(3).id, Rewind::Refuse).unwrap();
    assert!(head.has_retired(version(2).attempt()));
    assert!(matches!(head.commit(OLD, version(2), NONE), Err(HeadError::Fenced)));
    assert!(matches!(head.begin(OLD, version(4).id, Rewind::Allow), Err(HeadError::Fenced)));
    assert!(matches!(head.activate(OLD, version(1).id), Err(HeadError::Fenced)));
    assert_eq!(head.abort(version(2).attempt()), head);
}

#[test]
fn a_later_version_is_one_that_became_current_later() {
    let later = |head: &Head, wanted| {
        Vec::from_iter((1..=9).filter(|step| head.is_at_least(version(*step).id, version(wanted).id)))
    };
    let head = published(&[1, 2, 3, 4, 5]);
    assert_eq!([later(&head, 2), later(&head, 4), later(&head, 5)], [vec![2, 3, 4, 5], vec![4, 5], vec![5]]);
    let rolled_back = head.activate(OLD, version(4).id).unwrap();
    assert_eq!([later(&rolled_back, 4), later(&rolled_back, 5)], [vec![4], vec![4, 5]]);
    let rewound = head.begin(OLD, version(1).id, Rewind::Allow).unwrap().commit(OLD, version(1), NONE).unwrap();
    assert_eq!(later(&rewound, 1), [1]);
}

#[test]
fn only_a_rewind_lowers_the_step() {
    let begin = |step, rewind| published(&[5]).begin(NEW, VersionId { step, random: 7 }, rewind);
    assert!(matches!(begin(4, Rewind::Refuse), Err(HeadError::StepBehind { step: 4, current: 5 })));
    assert!(begin(4, Rewind::Allow).is_ok() && begin(5, Rewind::Refuse).is_ok());
}

#[test]
fn only_a_kept_version_can_be_activated() {
    let head = published(&[1, 2, 3]);
    assert_eq!(head.activate(NEW, version(2).id).unwrap().versions, [version(3), version(2)]);
    assert!(matches!(head.activate(NEW, version(1).id), Err(HeadError::NotFound(_))));
}

#[test]
fn the_stored_form_of_a_head_stays_readable() {
    let stored = r#"{"format":1,"claim":1,"attempt":null,"versions":[{"id":{"step":1,"random":101},"bytes":8,"published_ms":0,"revision":1,"values":2,"manifest_parts":1}]}"#;
    assert_eq!(Head::decode(stored.as_bytes()).unwrap(), published(&[1]));
    assert_eq!((published(&[1]).encode(), published(&[1]).write_format()), (stored.into(), 0));
    let served = publish(published(&[1]), &[2], &reports(&[1], 0));
    let text = String::from_utf8(served.encode()).unwrap();
    assert!(text.starts_with(r#"{"format":1,"#) && text.ends_with(r#"],"served":1}"#), "{text}");
    assert_eq!(Head::decode(text.as_bytes()).unwrap(), served);
    assert!(Head::decode(stored.replace(r#""format":1"#, r#""format":2"#).as_bytes()).is_err());
    assert_eq!(version(1).id.to_string().parse::<VersionId>().unwrap(), version(1).id);
}

fn tagged(head: &Head, tag: &str) -> Result<u64, HeadError> {
    head.find(&VersionName::Tag(tag.to_owned())).map(|it| it.id.step)
}

/// Begins a copy of `version(step)` at `revision`. Returns the head and the version that the copy would commit.
fn copying(head: &Head, step: u64, revision: u64) -> (Head, VersionInfo) {
    let begun = Attempt { id: VersionId { step, random: revision }, revision };
    let head = head.begin(NEW, begun.id, Rewind::Allow).unwrap().begin_copy(NEW, begun, version(step).id).unwrap();
    assert_eq!(head.begin_copy(NEW, begun, version(step).id).unwrap(), head);
    (head, VersionInfo { revision, ..version(step) })
}

#[test]
fn a_tagged_version_stays_until_its_tag_moves() {
    let head = publish(published(&[1, 2]).tag(version(1).id, "prod").unwrap(), &[3, 4, 5], &reports(&[2], 0));
    assert_eq!((steps(&head), head.spare(), tagged(&head, "prod")), (vec![1, 2, 4, 5], 0, Ok(1)));
    assert_eq!(head.remove(), Err(HeadError::Tagged(vec!["prod".to_owned()])));
    assert!(matches!(head.tag(version(3).id, "prod"), Err(HeadError::NotFound(_))));

    let moved = head.tag(version(4).id, "prod").unwrap();
    assert_eq!(moved.spare(), 1);
    let head = publish(moved, &[6, 7], &reports(&[6], 0));
    assert_eq!((steps(&head), tagged(&head, "prod")), (vec![4, 6, 7], Ok(4)));

    let untagged = head.untag("prod");
    assert_eq!((untagged.write_format(), untagged.remove()), (WRITE_FORMAT_RELEASES, Ok(Head::default())));
    assert_eq!(steps(&publish(untagged, &[8], &reports(&[7], 0))), [7, 8]);
}

#[test]
fn a_step_names_a_version_only_if_no_other_has_it() {
    let again = VersionInfo { id: VersionId { step: 2, random: 7 }, revision: 3, ..version(2) };
    let head = published(&[1, 2]);
    assert_eq!(head.find(&VersionName::Step(2)), Ok(version(2)));
    let head = head.begin(OLD, again.id, Rewind::Refuse).unwrap().commit(OLD, again, NONE).unwrap();
    assert!(matches!(head.find(&VersionName::Step(2)), Err(HeadError::Invalid(_))));
    assert!(matches!(head.find(&VersionName::Step(1)), Err(HeadError::NotFound(_))));
}

#[test]
fn of_two_copies_of_one_version_only_the_later_one_commits() {
    let (head, first) = copying(&published(&[1]), 9, 20);
    let (head, second) = copying(&head, 9, 22);
    assert!(head.has_retired(first.attempt()) && !head.has_retired(second.attempt()));
    assert_eq!(head.commit(NEW, first, NONE), Err(HeadError::Superseded(9)));
    assert_eq!(head.abort(first.attempt()), head);
    assert_eq!(head.commit(NEW, second, NONE).unwrap().versions, [version(1), second]);
}

#[test]
fn a_copy_replaces_the_version_with_its_id_and_keeps_its_tag_and_its_record() {
    let head = publish(published(&[1, 2]).tag(version(1).id, "prod").unwrap(), &[3], &reports(&[1], 0));
    let (head, copy) = copying(&head, 1, 20);
    assert!(!head.has_retired(version(1).attempt()));
    let head = head.commit(NEW, copy, NONE).unwrap();
    assert_eq!((&head.versions[..], head.served), (&[version(3), copy][..], Some(20)));
    assert!(head.has_retired(version(1).attempt()) && tagged(&head, "prod") == Ok(1));
}

#[test]
fn the_largest_head_fits_its_limit() {
    let large = |number: u64| {
        let most = u64::MAX - 100 + number;
        let attempt = Attempt { id: VersionId { step: most, random: most }, revision: most };
        VersionInfo::new(attempt, most, most, usize::MAX, usize::MAX)
    };
    let trainer = Trainer { claim: u64::MAX, has_claimed: false };
    let reports = Reports { served: vec![large(TAGS_MAX as u64).id], unsure_up_to: u64::MAX };
    let mut head = Head::default();
    for number in 0..2 * TAGS_MAX {
        let version = large(number as u64);
        head = head.begin(trainer, version.id, Rewind::Refuse).unwrap().commit(trainer, version, &reports).unwrap();
        let result = head.tag(version.id, &format!("{number:a>TAG_BYTES_MAX$}"));
        assert_eq!(result.is_ok(), number < TAGS_MAX);
        head = result.unwrap_or(head);
    }
    let head = head.begin(trainer, large(98).id, Rewind::Refuse).unwrap();
    let head = head.begin_copy(trainer, large(98).attempt(), large(99).id).unwrap();
    assert_eq!(head.versions.len(), TAGS_MAX + 1 + SPARE_MAX + VERSIONS_KEPT);
    assert!(head.encode().len() <= HEAD_BYTES_MAX, "{}", head.encode().len());
    assert_eq!(Head::decode(&head.encode()).unwrap(), head);
}
