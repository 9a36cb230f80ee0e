//! Fabric metrics. An endpoint reports to the `metrics` recorder that was installed when it was opened. Without a
//! recorder the cost is negligible.

use ::metrics::{Counter, Gauge, Unit, counter, describe_counter, describe_gauge, gauge};

const IN_FLIGHT: &str = "quarry_fabric_operations_in_flight";
const OPENED: &str = "quarry_fabric_endpoints_opened_total";
const CLOSED: &str = "quarry_fabric_endpoints_closed_total";
const CLOSED_BY_DEADLINE: &str = "quarry_fabric_endpoints_deadline_closed_total";

/// Registers the descriptions of this crate's metrics with the installed recorder and initialises them to zero.
pub fn describe_metrics() {
    describe_gauge!(IN_FLIGHT, Unit::Count, "One-sided reads and writes that this process has in flight.");
    describe_counter!(OPENED, Unit::Count, "Fabric endpoints that were opened.");
    describe_counter!(CLOSED, Unit::Count, "Fabric endpoints that were closed, for whatever reason.");
    describe_counter!(
        CLOSED_BY_DEADLINE,
        Unit::Count,
        "Fabric endpoints that were closed because an operation did not complete by its deadline."
    );
    let _zero = Meters::new();
}

/// An endpoint's metric handles.
pub(crate) struct Meters {
    in_flight: Gauge,
    pub(crate) opened: Counter,
    pub(crate) closed: Counter,
    pub(crate) closed_by_deadline: Counter,
}

impl Meters {
    pub(crate) fn new() -> Self {
        let in_flight = gauge!(IN_FLIGHT);
        in_flight.increment(0.0);
        Self {
            in_flight,
            opened: counter!(OPENED),
            closed: counter!(CLOSED),
            closed_by_deadline: counter!(CLOSED_BY_DEADLINE),
        }
    }

    /// Counts an operation as in flight until the returned guard is dropped.
    pub(crate) fn begin(&self) -> InFlight {
        self.in_flight.increment(1.0);
        InFlight(self.in_flight.clone())
    }
}

/// Decrements the in-flight gauge on drop.
pub(crate) struct InFlight(Gauge);

impl Drop for InFlight {
    fn drop(&mut self) {
        self.0.decrement(1.0);
    }
}
