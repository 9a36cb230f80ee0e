//! Writes the metrics of live weights in Prometheus' text format, so that a removed model leaves no series behind.
//!
//! The survey lists only models with a valid name, which has no character that needs escaping.

use super::namespace_series::Family;
use ::metrics::describe_gauge;
use quarry_proto::v1;
use std::fmt::{self, Display, Formatter};

const LOST: Family = Family {
    name: "quarry_meta_weights_lost",
    help: "1 if the model's current version or a tagged one is lost. Only the directory's leader reports it, for up to 256 models.",
};

const SERVERS: Family = Family {
    name: "quarry_meta_weights_servers",
    help: "Servers of the same models, by state: serving, lagging, refusing or silent.",
};

pub(super) fn describe() {
    describe_gauge!(LOST.name, LOST.help);
    describe_gauge!(SERVERS.name, SERVERS.help);
}

/// The figures of one scrape.
pub(crate) struct WeightsSeries(pub(crate) Vec<v1::ModelStatus>);

impl Display for WeightsSeries {
    fn fmt(&self, out: &mut Formatter<'_>) -> fmt::Result {
        let labels = |it: &v1::ModelStatus| format!(r#"namespace="{}",model="{}""#, it.namespace, it.model);
        let metric = LOST.begin(out, "gauge")?;
        for model in &self.0 {
            let is_lost = model.is_current_lost || !model.lost_tags.is_empty();
            writeln!(out, "{metric}{{{}}} {}", labels(model), u8::from(is_lost))?;
        }

        let metric = SERVERS.begin(out, "gauge")?;
        for model in &self.0 {
            let groups = [("lagging", &model.lagging), ("refusing", &model.refusing), ("silent", &model.silent)];
            let counts = groups.map(|(state, group)| (state, group.as_ref().map_or(0, |it| it.count)));
            for (state, count) in [("serving", model.serving)].into_iter().chain(counts) {
                writeln!(out, r#"{metric}{{{},state="{state}"}} {count}"#, labels(model))?;
            }
        }
        Ok(())
    }
}
