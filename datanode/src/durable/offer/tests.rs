use super::{
    dialogue::{BACKOFF, INVENTORY_INTERVAL, OFFER_AFTER_MAX, WAITING_MAX},
    *,
};
use crate::memory::claims::NodeTime;
use quarry_wire::{
    frame::FrameKind,
    ids::{GrantId, NamespaceId, ShardId, SlotIndex, WriterId},
    key::Key,
    limits::{PAGE_BYTES, REPORT_BYTES_MAX},
    page::{Content, Page, PageName},
    version::{HybridClock, Version},
};
use std::{collections::BTreeSet, time::Duration};

const SHARD: ShardId = ShardId(1);
const CONTENT: Content = Content { kind: FrameKind::Value, payload_bytes: 1, payload_crc: 2 };

type Held = BTreeSet<PageName>;

impl PageIndex for Held {
    fn content(&self, name: &PageName) -> Option<Content> {
        self.contains(name).then_some(CONTENT)
    }
    fn pages(&self, after: Option<&PageName>, limit: usize) -> Vec<Page> {
        let names = self.iter().filter(|name| Some(*name) > after).take(limit);
        names.map(|name| Page { name: name.clone(), content: CONTENT }).collect()
    }
}

fn name(number: u32) -> PageName {
    PageName {
        namespace: NamespaceId(1),
        key: Key::new(format!("key-{number:06}")).unwrap(),
        version: Version { clock: HybridClock(1), writer: WriterId([1; 16]) },
        number: 0,
        grant: GrantId::default(),
        slot: SlotIndex(number),
    }
}

fn at(seconds: u64) -> NodeTime {
    NodeTime(Duration::from_secs(seconds))
}

fn offered(report: &Report) -> Vec<PageName> {
    report.offered.iter().map(|page| page.name.clone()).collect()
}

fn next_report(dialogue: &mut Dialogue, now: NodeTime, held: &Held) -> Report {
    let step = dialogue.step(now, held);
    let Step::Report(report) = step else { panic!("not a report: {step:?}") };
    let names = [offered(&report), report.forgotten.clone(), report.dropped.clone()].concat();
    assert!(names.iter().map(|name| PAGE_BYTES + name.key.as_bytes().len()).sum::<usize>() <= REPORT_BYTES_MAX);
    *report
}

/// Answers every offer of the next report with `verdict`.
fn exchange(dialogue: &mut Dialogue, now: NodeTime, held: &Held, verdict: Verdict) -> Report {
    let report = next_report(dialogue, now, held);
    dialogue.answered(now, report.clone(), Reply { verdicts: vec![verdict; report.offered.len()], ..Reply::default() });
    report
}

/// A dialogue that has finished an empty inventory at time 0.
fn recovered() -> Dialogue {
    let mut dialogue = Dialogue::new(SHARD, 1);
    dialogue.prompt();
    for expected in [Inventory::Begin, Inventory::End] {
        assert_eq!(exchange(&mut dialogue, at(0), &Held::new(), Verdict::Keep).inventory, expected);
    }
    dialogue
}

const IDLE: Step = Step::Wait(Some(NodeTime(INVENTORY_INTERVAL)));

#[test]
fn a_dialogue_without_events_is_silent() {
    assert_eq!(Dialogue::new(SHARD, 1).step(at(1_000_000), &Held::new()), Step::Wait(None));
}

#[test]
fn an_inventory_offers_every_page_of_its_shard_although_every_other_report_is_lost() {
    let held: Held = (0..3000).map(name).collect();
    let mut dialogue = Dialogue::new(SHARD, 3);
    dialogue.prompt();
    let mut received = Vec::new();
    for second in 0.. {
        let lost = next_report(&mut dialogue, at(second), &held);
        dialogue.unanswered(at(second));
        assert_eq!(dialogue.step(at(second), &held), Step::Wait(Some(at(second).after(BACKOFF.first))));
        let report = exchange(&mut dialogue, at(second + 1), &held, Verdict::Keep);
        assert_eq!(report, lost);
        assert_eq!(report.inventory == Inventory::Begin, second == 0);
        received.extend(offered(&report));
        if report.inventory == Inventory::End {
            break;
        }
    }
    assert!(received.iter().eq(held.iter().filter(|name| name.key.shard(name.namespace, 3) == SHARD)));
}

#[test]
fn an_inventory_starts_over_when_the_shard_says_that_one_is_due() {
    let held: Held = (0..1000).map(name).collect();
    let mut dialogue = Dialogue::new(SHARD, 1);
    dialogue.prompt();
    exchange(&mut dialogue, at(0), &held, Verdict::Keep);
    let first = next_report(&mut dialogue, at(0), &held);
    let verdicts = vec![Verdict::Keep; first.offered.len()];
    dialogue.answered(at(0), first.clone(), Reply { verdicts, inventory_due: true, ..Reply::default() });
    assert_eq!(exchange(&mut dialogue, at(0), &held, Verdict::Keep).inventory, Inventory::Begin);
    assert_eq!(next_report(&mut dialogue, at(0), &held), first);
}

#[test]
fn a_new_page_is_offered_until_its_verdict_is_final() {
    let (mut dialogue, held) = (recovered(), Held::from([name(1)]));
    dialogue.journaled(at(0), name(1));
    assert_eq!(dialogue.step(at(0), &held), Step::Wait(Some(NodeTime(OFFER_AFTER_MAX))));
    assert_eq!(offered(&exchange(&mut dialogue, at(2), &held, Verdict::Undecided)), [name(1)]);
    assert_eq!(offered(&exchange(&mut dialogue, at(4), &held, Verdict::Keep)), [name(1)]);
    assert_eq!(dialogue.step(at(6), &held), IDLE);
}

#[test]
fn an_order_is_acknowledged_only_after_it_was_carried_out() {
    let (mut dialogue, held) = (recovered(), Held::from([name(1)]));
    dialogue.repaired(name(1));
    assert!(dialogue.awaits_answer(&name(1)));
    exchange(&mut dialogue, at(0), &held, Verdict::Forget);
    assert!(!dialogue.awaits_answer(&name(1)));
    assert_eq!(dialogue.step(at(0), &held), Step::Forget(vec![name(1)]));
    assert_eq!(dialogue.clone().step(at(0), &held), IDLE, "a failed journal neither acknowledges nor spins");

    dialogue.forgot(vec![name(1)]);
    let report = next_report(&mut dialogue, at(0), &Held::new());
    assert_eq!(report.forgotten, [name(1)]);
    dialogue.answered(at(0), report, Reply { orders: vec![name(2)], ..Reply::default() });
    assert_eq!(dialogue.step(at(0), &Held::new()), Step::Forget(vec![name(2)]));
}

#[test]
fn a_repeated_report_drops_a_page_that_was_damaged_meanwhile() {
    let mut dialogue = recovered();
    dialogue.journaled(at(0), name(1));
    assert_eq!(offered(&next_report(&mut dialogue, at(2), &Held::from([name(1)]))), [name(1)]);
    dialogue.dropped(name(1));
    dialogue.unanswered(at(2));
    let report = exchange(&mut dialogue, at(3), &Held::new(), Verdict::Keep);
    assert_eq!((report.offered, report.dropped), (vec![], vec![name(1)]));
    assert_eq!(dialogue.step(at(3), &Held::new()), Step::Forget(vec![name(1)]));
}

#[test]
fn an_inventory_runs_daily_and_after_too_many_pages_waited() {
    assert_eq!(next_report(&mut recovered(), NodeTime(INVENTORY_INTERVAL), &Held::new()).inventory, Inventory::Begin);
    let mut dialogue = recovered();
    std::iter::repeat_n(name(1), WAITING_MAX + 1).for_each(|name| dialogue.journaled(at(0), name));
    assert_eq!(dialogue.waiting.len(), WAITING_MAX);
    assert_eq!(next_report(&mut dialogue, at(0), &Held::new()).inventory, Inventory::Begin);
}
