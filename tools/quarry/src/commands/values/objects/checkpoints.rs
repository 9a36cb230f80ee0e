//! `checkpoint ls` and `checkpoint prune`.

use super::{
    super::{
        DeadlineScope, close, connect,
        tally::{Tally, error_field},
    },
    listing::{wants_notice, with_notice},
    location::{Location, url},
    printable,
};
use crate::{
    cli::{CheckpointCommand, CheckpointLsArgs, PruneArgs},
    exit::{Code, Failure, Format},
};
use quarry::stdout;
use quarry_client::{Checkpoint, ObjectOptions, Pruned, Pruning, Retention, Run};
use serde_json::{Value, json};

pub(crate) async fn checkpoint(command: CheckpointCommand, format: Format) -> Result<(), Failure> {
    let options = ObjectOptions::new();
    let (folder, connection, options) = match &command {
        CheckpointCommand::Ls(args) => (&args.run, &args.connect, options.cluster_only(args.cluster_only)),
        CheckpointCommand::Prune(args) => {
            (&args.run, &args.connect, options.include_origin_only(args.include_origin_only))
        }
    };
    let Location::Remote { namespace, path, .. } = Location::parse(folder)? else {
        return Err(Failure::usage("expected the folder of a run as quarry://NAMESPACE/PREFIX"));
    };
    let client = connect(connection, DeadlineScope::Series).await?;
    let objects = client.objects(&namespace).await?.with_options(options);
    let run = Run::new(objects.clone(), &path)?;
    let report = Report { run, root: url(&namespace, path.as_bytes()), namespace, format };
    let result = match &command {
        CheckpointCommand::Ls(args) => {
            Box::pin(report.ls(args, wants_notice(&objects, args.cluster_only, format))).await
        }
        CheckpointCommand::Prune(args) => report.prune(args).await,
    };
    close(client).await;
    result
}

struct Report {
    run: Run,
    namespace: String,
    /// The URL of the run.
    root: String,
    format: Format,
}

impl Report {
    async fn ls(&self, args: &CheckpointLsArgs, notifies: bool) -> Result<(), Failure> {
        if args.latest {
            let latest = with_notice(notifies, Box::pin(self.run.latest()))
                .await?
                .ok_or_else(|| self.empty("complete checkpoint"))?;
            return self.print(&latest, json!({}), &self.url(&latest));
        }
        let steps = with_notice(notifies, Box::pin(self.run.steps())).await?;
        for checkpoint in &steps.checkpoints {
            let Checkpoint { step, state, bytes, detail, .. } = checkpoint;
            let places = match (checkpoint.in_cluster, checkpoint.in_origin) {
                (true, true) => "cluster,origin",
                (true, false) => "cluster",
                (false, true) => "origin",
                (false, false) => "-",
            };
            let row = format!("{step:>9}  {:<11}  {places:<14}  {bytes:>14}  {}", state.name(), self.url(checkpoint));
            self.print(checkpoint, json!({}), format!("{row}  {detail}").trim_end())?;
        }
        match steps.origin_failure {
            Some(error) => Err(Failure::from(error)
                .about(|why| format!("checkpoints that only the origin has are left out: {why}"))
                .hint("--cluster-only does not ask the origin")),
            None if steps.checkpoints.is_empty() => Err(self.empty("checkpoint")),
            None => Ok(()),
        }
    }

    async fn prune(&self, args: &PruneArgs) -> Result<(), Failure> {
        let retention = Retention::last(args.keep as usize).dry_run(args.dry_run);
        let pruned = self.run.prune(args.grace.into_iter().fold(retention, Retention::grace)).await?;
        if pruned.is_empty() {
            return Err(self.empty("checkpoint"));
        }
        let mut tally = Tally::default();
        for Pruned { checkpoint, result, .. } in pruned {
            let name = self.url(&checkpoint);
            let (fields, text, result) = match result.map_err(Failure::from) {
                Ok(Pruning::Deleted) if args.dry_run => {
                    (json!({ "action": "dry_run" }), "would be deleted".to_owned(), Ok(()))
                }
                Ok(Pruning::Deleted) => (json!({ "action": "deleted" }), "deleted".to_owned(), Ok(())),
                Ok(pruning) => {
                    let action = pruning.name();
                    let why = pruning.why();
                    let unfinished = || Failure::new(Code::Unavailable, why).hint("repeat the command later");
                    let result = if matches!(pruning, Pruning::Kept(_)) { Ok(()) } else { Err(unfinished()) };
                    (json!({ "action": action, "why": why }), format!("{action}: {why}"), result)
                }
                Err(failure) => (error_field(&failure), failure.to_string(), Err(failure)),
            };
            self.print(&checkpoint, fields, &format!("{name}: {text}"))?;
            tally.record(name, result);
        }
        tally.end()
    }

    /// Prints `text`, or the checkpoint as JSON with further `fields`.
    fn print(&self, checkpoint: &Checkpoint, mut fields: Value, text: &str) -> Result<(), Failure> {
        fields["step"] = checkpoint.step.into();
        fields["key"] = checkpoint.key.as_str().into();
        fields["state"] = checkpoint.state.name().into();
        fields["in_cluster"] = checkpoint.in_cluster.into();
        fields["in_origin"] = checkpoint.in_origin.into();
        fields["bytes"] = checkpoint.bytes.into();
        fields["detail"] = json!((!checkpoint.detail.is_empty()).then_some(&checkpoint.detail));
        Ok(stdout::line(match self.format {
            Format::Json => fields.to_string(),
            Format::Text => printable(text),
        })?)
    }

    fn url(&self, checkpoint: &Checkpoint) -> String {
        url(&self.namespace, checkpoint.key.as_bytes())
    }

    fn empty(&self, what: &str) -> Failure {
        Failure::new(Code::NotFound, format!("{} has no {what}", self.root))
            .hint("a checkpoint is a folder step-N, step_N, checkpoint-N or N with an object .metadata")
    }
}
