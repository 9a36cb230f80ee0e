//! The heads in the directory.

use crate::directory::Bench;
use quarry_meta_state::{
    Directory, RequestId,
    directory::{DirectoryCommand, DirectoryOutcome, HeadRefusal, HeadSwap, NamespaceCommand},
};
use quarry_wire::{
    ids::{Generation, NamespaceId},
    limits::HEADS_PER_NAMESPACE_MAX,
    units::LogTime,
};

/// Returns the head's revision afterwards.
pub(crate) fn swap(
    bench: &mut Bench,
    namespace: NamespaceId,
    name: &str,
    expected: u64,
    content: &str,
) -> Result<u64, HeadRefusal> {
    let swap = HeadSwap { namespace, name: name.to_owned(), expected, content: content.into() };
    let DirectoryOutcome::Head(outcome) = bench.apply(DirectoryCommand::SwapHead(swap)) else { panic!("not a swap") };
    outcome.map(|()| bench.directory.head(namespace, name).map_or(0, |head| head.revision))
}

/// Like [`swap`], for the head `m`.
pub(crate) fn swap_in_format(
    bench: &mut Bench,
    namespace: NamespaceId,
    expected: u64,
    write_format: u32,
) -> Result<u64, HeadRefusal> {
    let swap = HeadSwap { namespace, name: "m".to_owned(), expected, content: b"new".into() };
    let outcome = bench.apply(DirectoryCommand::SwapHeadInFormat { swap, write_format });
    let DirectoryOutcome::Head(outcome) = outcome else { panic!("not a swap") };
    outcome.map(|()| bench.directory.last_head_revision())
}

#[test]
fn no_swap_lowers_a_write_format_or_removes_a_head_that_may_have_tags() {
    let mut bench = Bench::new(1);
    let models = bench.create(1, "models").unwrap();
    let other = swap(&mut bench, models, "other", 0, "a").unwrap();
    let plain = swap(&mut bench, models, "m", 0, "a").unwrap();
    let raised = swap_in_format(&mut bench, models, plain, 2).unwrap();
    bench.directory = Directory::decode(&bench.directory.encode()).unwrap();
    assert_eq!(swap(&mut bench, models, "m", raised, "b"), Err(HeadRefusal::OldClient));
    assert_eq!(swap_in_format(&mut bench, models, raised, 1), Err(HeadRefusal::OldClient));
    assert!(swap(&mut bench, models, "other", other, "b").is_ok());

    let again = swap_in_format(&mut bench, models, raised, 2).unwrap();
    assert_eq!(swap(&mut bench, models, "m", again, ""), Err(HeadRefusal::OldClient));
    let removal = HeadSwap { namespace: models, name: "m".to_owned(), expected: again, content: Vec::new() };
    bench.apply(DirectoryCommand::SwapHeadInFormat { swap: removal, write_format: 2 });

    let served = swap_in_format(&mut bench, models, 0, 1).unwrap();
    assert_eq!(swap(&mut bench, models, "m", served, ""), Ok(0));
    assert!(swap(&mut bench, models, "m", 0, "c").is_ok());
}

#[test]
fn a_head_changes_only_from_its_present_revision_and_no_revision_returns() {
    let mut bench = Bench::new(1);
    let models = bench.create(1, "models").unwrap();
    let first = swap(&mut bench, models, "m", 0, "a").unwrap();
    assert_eq!(swap(&mut bench, models, "m", 0, "b"), Err(HeadRefusal::Changed));
    assert_eq!(swap(&mut bench, models, "m", first, ""), Ok(0));
    let second = swap(&mut bench, models, "m", 0, "c").unwrap();
    assert_eq!(swap(&mut bench, models, "m", first, "d"), Err(HeadRefusal::Changed));

    let backup = Directory::decode(&bench.directory.encode()).unwrap();
    let lost = swap(&mut bench, models, "m", second, "e").unwrap();
    bench.directory = backup;
    bench.apply(DirectoryCommand::RaiseGeneration { generation: Generation(2) });
    assert_eq!(bench.directory.head(models, "m").unwrap().content, b"c");
    assert!(swap(&mut bench, models, "m", second, "f").unwrap() > lost);
}

#[test]
fn the_heads_of_a_namespace_are_limited_and_end_with_it() {
    let mut bench = Bench::new(1);
    let models = bench.create(1, "models").unwrap();
    let revisions =
        Vec::from_iter((0..HEADS_PER_NAMESPACE_MAX).map(|it| swap(&mut bench, models, &it.to_string(), 0, "a")));
    assert_eq!(swap(&mut bench, models, "more", 0, "a"), Err(HeadRefusal::TooMany));
    assert!(swap(&mut bench, models, "0", revisions[0].unwrap(), "b").is_ok());

    let request = RequestId { at: LogTime(bench.at), random: 2 };
    let delete =
        NamespaceCommand::Delete { request, name: "models".into(), drop_unuploaded: false, abandon_origin: false };
    bench.apply(DirectoryCommand::Namespace(delete));
    assert_eq!(bench.directory.heads(models).count(), 0);
    assert_eq!(swap(&mut bench, models, "m", 0, "a"), Err(HeadRefusal::UnknownNamespace));
}
