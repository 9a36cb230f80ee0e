//! The plots of the performance page.

use super::{
    bars::{Bar, Chart, Group},
    results::{Call, Results, Store},
    tables::{percent, rate},
};

/// These differ in lightness too, for readers who cannot tell the hues apart.
pub(super) const BLUE: &str = "#1f5fa8";
pub(super) const ORANGE: &str = "#e69f00";
const GREEN: &str = "#7fcdbb";
pub(super) const GREY: &str = "#b8bec6";

/// Each plot with the name of its file.
pub(super) fn all(results: &Results) -> [(&'static str, Chart); 3] {
    [("full-cache", full_cache(results)), ("batches", batches(results)), ("limits", limits(results))]
}

fn bar(value: Option<f64>) -> Bar {
    Bar { value, label: rate(value) }
}

fn full_cache(results: &Results) -> Chart {
    let group = |store: Store| {
        let case = store.full("put");
        let hits = percent(results.value(&store.full("hits")));
        let value = results.value(&case);
        let full = Bar { value, label: format!("{}, hit rate {hits}", rate(value)) };
        Group { label: store.name().to_owned(), bars: vec![bar(results.reference(&case)), full] }
    };
    Chart {
        title: "Puts of 1 MiB into a cache, from Python, GiB/s",
        series: vec![("empty", GREY), ("full", BLUE)],
        groups: Store::ALL.map(group).into(),
    }
}

fn batches(results: &Results) -> Chart {
    let group = |call: Call| {
        let speed = |store| bar(results.call_us(store, call).map(|micros| call.gib_per_second(micros)));
        Group { label: call.to_string(), bars: Store::ALL.map(speed).into() }
    };
    let calls = [true, false].map(|is_put| [4, 64, 1024].map(|kib| Call { is_put, batch: 100, kib }));
    Chart {
        title: "Batches from Python, GiB/s",
        series: Store::ALL.map(Store::name).into_iter().zip([BLUE, ORANGE, GREEN]).collect(),
        groups: calls.concat().into_iter().map(group).collect(),
    }
}

fn limits(results: &Results) -> Chart {
    let cases = [
        ("put/1MiB/copies1/best", "cache put, 1 MiB"),
        ("get/1MiB/best", "cache get, 1 MiB"),
        ("durable/put/1MiB/copies1/best", "durable put, 1 MiB"),
        ("object/put/streams1", "object put, two copies"),
        ("object/get/streams1", "object get"),
    ];
    let group = |(case, label): (&str, &str)| Group {
        label: label.to_owned(),
        bars: vec![bar(results.value(case)), bar(results.reference(case))],
    };
    Chart {
        title: "Quarry from Rust beside the machine's limits, GiB/s",
        series: vec![("Quarry", BLUE), ("raw fabric or disk", GREY)],
        groups: cases.map(group).into(),
    }
}
