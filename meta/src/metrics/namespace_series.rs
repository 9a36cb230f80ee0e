//! Writes the metrics that have the label `namespace`, in Prometheus' text format.
//!
//! They bypass the process's recorder, which cannot drop a series. Each scrape lists the namespaces that exist then, so
//! a deleted one leaves nothing behind. The name of a namespace has no character that needs escaping.

use super::namespaces::{AGE_SECONDS, Counter, Labelled, Meters};
use ::metrics::{describe_counter, describe_gauge, describe_histogram};
use quarry_proto::v1;
use std::fmt::{self, Display, Formatter};

/// A metric, which has one or more series per namespace.
pub(super) struct Family {
    pub(super) name: &'static str,
    pub(super) help: &'static str,
}

type CounterOf = fn(&Meters) -> &Counter;
type GaugeOf = fn(&v1::Footprint) -> u64;

const COUNTERS: &[(Family, CounterOf)] = &[
    (
        Family {
            name: "quarry_meta_namespace_lookups_total",
            help: "Blocks that engines looked up in a cache namespace, and keys that other clients resolved or pinned there.",
        },
        |it| &it.lookups,
    ),
    (
        Family {
            name: "quarry_meta_namespace_hits_total",
            help: "Those of the lookups that found their block or value.",
        },
        |it| &it.hits,
    ),
    (
        Family {
            name: "quarry_meta_namespace_limited_lookups_total",
            help: "Calls of lookups that the limits of pins cut short.",
        },
        |it| &it.limited,
    ),
    (
        Family {
            name: "quarry_meta_namespace_stored_bytes_total",
            help: "Memory of the committed values, all copies counted.",
        },
        |it| &it.stored_bytes,
    ),
    (
        Family {
            name: "quarry_meta_namespace_evicted_bytes_total",
            help: "Memory that eviction took from the namespace, all copies counted.",
        },
        |it| &it.evicted_bytes,
    ),
];

const GAUGES: &[(Family, GaugeOf)] = &[
    (
        Family {
            name: "quarry_meta_namespace_used_bytes",
            help: "Granted, committed and pinned memory of the namespace, in the shards that this node leads.",
        },
        |it| it.memory_bytes,
    ),
    (
        Family {
            name: "quarry_meta_namespace_held_by_pins_bytes",
            help: "Memory that the namespace's pins keep from eviction, in the shards that this node leads.",
        },
        |it| it.held_by_pins_bytes,
    ),
    (
        Family {
            name: "quarry_meta_namespace_journal_bytes",
            help: "Journal space of the namespace, all copies counted, in the shards that this node leads.",
        },
        |it| it.journal_bytes,
    ),
    (
        Family {
            name: "quarry_meta_namespace_disk_tier_bytes",
            help: "Payloads of the namespace in the disk tier, in the shards that this node leads.",
        },
        |it| it.disk_tier_bytes,
    ),
    (
        Family {
            name: "quarry_meta_namespace_metadata_bytes",
            help: "Metadata of the namespace, in the shards that this node leads.",
        },
        |it| it.metadata_bytes,
    ),
    (
        Family {
            name: "quarry_meta_namespace_open_upload_bytes",
            help: "Length of the parts of the namespace's open multipart uploads, in the shards that this node leads.",
        },
        |it| it.open_upload_bytes,
    ),
];

const FOUND: Family = Family {
    name: "quarry_meta_namespace_values_found_total",
    help: "Values that calls found while a disk tier held any, by tier: memory, disk, late (on disk, but not loaded in time).",
};

const VICTIM_AGE: Family = Family {
    name: "quarry_meta_namespace_victim_age_seconds",
    help: "Time between the last use of a slab and its eviction.",
};

/// Enters these metrics into the catalogue.
pub(super) fn describe() {
    for (family, _) in COUNTERS {
        describe_counter!(family.name, family.help);
    }
    for (family, _) in GAUGES {
        describe_gauge!(family.name, family.help);
    }
    describe_counter!(FOUND.name, FOUND.help);
    describe_histogram!(VICTIM_AGE.name, VICTIM_AGE.help);
}

/// The figures of one scrape.
pub(crate) struct NamespaceSeries {
    pub(crate) meters: Vec<Labelled>,
}

impl Display for NamespaceSeries {
    fn fmt(&self, out: &mut Formatter<'_>) -> fmt::Result {
        for (family, gauge) in GAUGES {
            let metric = family.begin(out, "gauge")?;
            for Labelled { name, footprints, .. } in &self.meters {
                writeln!(out, r#"{metric}{{namespace="{name}"}} {}"#, footprints.iter().map(gauge).sum::<u64>())?;
            }
        }

        for (family, counter) in COUNTERS {
            let metric = family.begin(out, "counter")?;
            for Labelled { name, meters, .. } in &self.meters {
                writeln!(out, r#"{metric}{{namespace="{name}"}} {}"#, counter(meters).read())?;
            }
        }

        let metric = FOUND.begin(out, "counter")?;
        for Labelled { name, meters, .. } in &self.meters {
            for (tier, found) in ["memory", "disk", "late"].into_iter().zip(&meters.found) {
                writeln!(out, r#"{metric}{{namespace="{name}",tier="{tier}"}} {}"#, found.read())?;
            }
        }

        let metric = VICTIM_AGE.begin(out, "histogram")?;
        for Labelled { name, meters, .. } in &self.meters {
            let victims = *meters.victims.lock();
            for (seconds, count) in AGE_SECONDS.into_iter().zip(victims.buckets) {
                writeln!(out, r#"{metric}_bucket{{namespace="{name}",le="{seconds}"}} {count}"#)?;
            }
            writeln!(out, r#"{metric}_bucket{{namespace="{name}",le="+Inf"}} {}"#, victims.count)?;
            writeln!(out, r#"{metric}_sum{{namespace="{name}"}} {}"#, victims.age_sum.as_secs_f64())?;
            writeln!(out, r#"{metric}_count{{namespace="{name}"}} {}"#, victims.count)?;
        }
        Ok(())
    }
}

impl Family {
    /// Writes the lines that precede the series, and returns the metric's name.
    pub(super) fn begin(&self, out: &mut Formatter<'_>, kind: &str) -> Result<&'static str, fmt::Error> {
        let Self { name, help } = *self;
        writeln!(out, "# HELP {name} {help}\n# TYPE {name} {kind}")?;
        Ok(name)
    }
}
