//! Durable puts with default options, in turn with raw appends of the same bytes.
//!
//! Each case gives one row. The row that ends in `best` compares puts of 1 MiB, with each side at the number of writers
//! that suits it best.

use super::{MIB, Shape, Store, disk::Appends, wait_until, writers::Writers};
use crate::bench::{
    Session,
    bench_cluster::delete,
    error::BenchError,
    measure::{Measured, Round, Workload, alternate},
    report::{Aim, Row, Unit},
    values::{ValueSource, key},
};
use quarry_client::Key;
use std::time::Duration;

const SIZES: [(&str, usize); 4] = [("4KiB", 4 << 10), ("64KiB", 64 << 10), ("1MiB", MIB), ("4MiB", 4 * MIB)];
const WRITERS: [usize; 3] = [1, 16, 64];
const BEST: &str = "durable/put/1MiB/copies1/best";
const BATCHES: Case = Case { size: SIZES[0], copies: 1, writers: 64, batch: 100 };

#[derive(Clone, Copy, PartialEq, Eq)]
struct Case {
    size: (&'static str, usize),
    copies: u8,
    writers: usize,
    batch: usize,
}

impl Case {
    /// A case that competes for the row [`BEST`].
    const fn contender(writers: usize) -> Self {
        Self { size: SIZES[2], copies: 1, writers, batch: 1 }
    }

    fn is_contender(self) -> bool {
        self == Self::contender(self.writers)
    }

    fn name(self) -> String {
        let batch = if self.batch > 1 { format!("/batch{}", self.batch) } else { String::new() };
        format!("durable/put/{}{batch}/copies{}/writers{}", self.size.0, self.copies, self.writers)
    }
}

pub(super) async fn run(session: &mut Session) -> Result<(), BenchError> {
    let writers: &[usize] = if session.tiny { &[2] } else { &WRITERS };
    let region_bytes = if session.tiny { 128 * MIB } else { 1024 * MIB };
    for copies in [1, 2] {
        let best = copies == 1 && session.wants(BEST);
        let of_size = |size| writers.iter().map(move |&writers| Case { size, copies, writers, batch: 1 });
        let mut cases: Vec<Case> = SIZES.into_iter().flat_map(of_size).collect();
        if copies == BATCHES.copies {
            cases.push(BATCHES);
        }
        cases.retain(|case| session.wants(&case.name()) || best && case.is_contender());
        if cases.is_empty() {
            continue;
        }
        let store = Store::start(&session.env, Shape { copies, region_bytes, journal_bytes: 4 * region_bytes }).await?;
        let mut contest = Contest::default();
        for case in cases {
            let (ours, raw) = against_disk(session, &store, case).await?;
            if case.is_contender() {
                contest.0.push(Comparison { writers: case.writers, ours, theirs: raw });
            }
        }
        if best {
            session.push(contest.row()?.aiming(Aim::RatioAtLeast(0.85)));
        }
        store.stop().await?;
    }
    Ok(())
}

async fn against_disk(session: &mut Session, store: &Store, case: Case) -> Result<(Measured, Measured), BenchError> {
    let mut puts = Puts::new(store, case, session.tiny);
    let Writers { source, values_max, .. } = puts.writers.clone();
    let group = case.writers * case.batch;
    let mut appends = Appends { dir: &session.env.dir, source: &source, copies: case.copies, group, values_max };
    let (ours, raw) = alternate(session.timing, &mut puts, &mut appends).await?;
    let row = Row::compared(&case.name(), Unit::GibPerSecond, &ours, appends.label(), &raw)?;
    session.push(if case == BATCHES { row.aiming(Aim::RatioAtLeast(1.0 / 1.3)) } else { row });
    Ok((ours, raw))
}

/// For each number of writers, the results of Quarry and of the disk.
#[derive(Default)]
struct Contest(Vec<Comparison>);

struct Comparison {
    writers: usize,
    ours: Measured,
    theirs: Measured,
}

impl Contest {
    /// Compares the two sides, each at its best number of writers.
    fn row(&self) -> Result<Row, BenchError> {
        let ours = self.0.iter().max_by(|one, other| one.ours.rate().total_cmp(&other.ours.rate()));
        let theirs = self.0.iter().max_by(|one, other| one.theirs.rate().total_cmp(&other.theirs.rate()));
        let (our_best, their_best) = ours.zip(theirs).expect("a contest has results");
        let reference = format!("append + fdatasync, writers: {} (Quarry: {})", their_best.writers, our_best.writers);
        Row::compared(BEST, Unit::GibPerSecond, &our_best.ours, reference, &their_best.theirs)
    }
}

/// The workload of puts of 1 MiB.
pub(super) fn large(store: &Store, writers: usize, tiny: bool) -> impl Workload {
    Puts::new(store, Case { size: SIZES[2], copies: store.namespace.info().copies, writers, batch: 1 }, tiny)
}

/// The workload of one case. Each round deletes its values afterwards.
struct Puts<'a> {
    store: &'a Store,
    name: String,
    writers: Writers,
}

impl<'a> Puts<'a> {
    fn new(store: &'a Store, case: Case, tiny: bool) -> Self {
        let Case { size: (_, size), writers: count, batch, .. } = case;
        let values_max = if tiny { 2 } else { 1024 * MIB / size };
        let namespace = store.namespace.clone();
        let source = ValueSource::new(size);
        Self { store, name: case.name(), writers: Writers { namespace, source, count, batch, values_max } }
    }
}

impl Workload for Puts<'_> {
    async fn round(&mut self, time: Duration) -> Result<Round, BenchError> {
        let has_room = async || self.store.journal().await.map(|it| it.live_bytes <= it.capacity_bytes / 4);
        wait_until("deleted values to leave the journal", has_room).await?;
        let (round, written) = self.writers.run(&self.name, time).await?;
        let keys: Vec<Key> = (0..written).map(|at| key(&self.name, at)).collect();
        delete(&self.store.namespace, &keys).await?;
        Ok(round)
    }
}
