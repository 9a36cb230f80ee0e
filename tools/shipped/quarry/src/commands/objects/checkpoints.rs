//! `quarry checkpoint`: lists, prunes, rewinds, deletes and persists the steps of a run. The client's `Run` decides
//! what happens to each step, and this file prints the results.

use crate::{
    cli::{CheckpointCommand, CheckpointLsArgs, PruneArgs},
    commands::{
        objects::{
            listing::{wants_notice, with_notice},
            location::{Location, url},
            printable, warn,
        },
        values::{
            DeadlineScope, close, connect,
            tally::{Tally, error_field},
        },
    },
};
use quarry_client::{Checkpoint, ObjectOptions, Pruned, Pruning, Removal, Retention, Run};
use quarry_tools_common::{
    exit::{Code, Failure, Format},
    stdout,
};
use serde_json::{Value, json};
use std::time::Duration;

pub(crate) async fn checkpoint(command: CheckpointCommand, format: Format) -> Result<(), Failure> {
    let options = ObjectOptions::new();
    let (folder, connection, options) = match &command {
        CheckpointCommand::Ls(args) => (&args.run, &args.connect, options.cluster_only(args.cluster_only)),
        CheckpointCommand::Prune(args) => {
            (&args.run, &args.connect, options.include_origin_only(args.include_origin_only))
        }
        CheckpointCommand::Rewind(args) | CheckpointCommand::Rm(args) => {
            (&args.step.run, &args.step.connect, options.include_origin_only(args.include_origin_only))
        }
        CheckpointCommand::Persist(args) => (&args.step.run, &args.step.connect, options),
    };
    let Location::Remote { namespace, path, .. } = Location::parse(folder)? else {
        return Err(Failure::usage("expected the folder of a run as quarry://NAMESPACE/PREFIX"));
    };
    let is_latest = matches!(&command, CheckpointCommand::Ls(args) if args.latest);
    let recode = |failure| if is_latest { not_as_new_run(failure) } else { failure };
    let client = connect(connection, DeadlineScope::Series).await.map_err(recode)?;
    let objects = client.objects(&namespace).await.map_err(|error| recode(error.into()))?.with_options(options);
    let run = Run::new(objects.clone(), &path)?;
    let report = Report { run, root: url(&namespace, path.as_bytes()), namespace, format };
    let result = match &command {
        CheckpointCommand::Ls(args) => {
            Box::pin(report.ls(args, wants_notice(&objects, args.cluster_only, format))).await
        }
        CheckpointCommand::Prune(args) => report.prune(args).await,
        CheckpointCommand::Rewind(args) => report.rewind(args.step.number, args.dry_run).await,
        CheckpointCommand::Rm(args) => report.rm(args.step.number, args.dry_run).await,
        CheckpointCommand::Persist(args) => report.persist(args.step.number, args.wait).await,
    };
    close(client).await;
    result
}

/// A script takes "not found" from `ls --latest` for a new run, so a missing namespace must have another code.
fn not_as_new_run(mut failure: Failure) -> Failure {
    if failure.code == Code::NotFound {
        failure.code = Code::Usage;
    }
    failure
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
            return self.latest(notifies).await;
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

    async fn latest(&self, notifies: bool) -> Result<(), Failure> {
        let resume = with_notice(notifies, self.run.resume()).await?;
        // A run that has only broken steps must not exit with "not found", because a script would take it for a new run
        // and start over.
        if let Some(refusal) = resume.refusal() {
            let hint = "to start over, delete those steps with quarry checkpoint rm, or those of other trainers with quarry rm -r";
            return Err(Failure::error(printable(&refusal)).hint(hint));
        }
        let Some(latest) = &resume.checkpoint else { return Err(self.empty("complete checkpoint")) };
        for warning in resume.warnings() {
            warn(&warning, self.format);
        }
        self.print(latest, json!({}), &self.url(latest))
    }

    async fn prune(&self, args: &PruneArgs) -> Result<(), Failure> {
        let retention = Retention::last(args.keep as usize).dry_run(args.dry_run);
        let retention = args.keep_every.into_iter().fold(retention, Retention::keep_every);
        let pruned = self.run.prune(args.grace.into_iter().fold(retention, Retention::grace)).await?;
        if pruned.is_empty() {
            // A prune goes on without an origin that is down, which may have the whole run.
            if let Some(error) = Box::pin(self.run.steps()).await?.origin_failure {
                return Err(error.into());
            }
            return Err(self.empty("checkpoint"));
        }
        self.print_deletes(pruned, args.dry_run)
    }

    async fn rewind(&self, step: u64, dry_run: bool) -> Result<(), Failure> {
        self.print_deletes(self.run.rewind(step, Removal::new().dry_run(dry_run)).await?, dry_run)
    }

    async fn rm(&self, step: u64, dry_run: bool) -> Result<(), Failure> {
        let pruned = self.run.delete(step, Removal::new().dry_run(dry_run)).await?;
        if pruned.is_empty() {
            return Err(self.empty(&format!("step {step}")));
        }
        self.print_deletes(pruned, dry_run)
    }

    async fn persist(&self, step: u64, wait: Duration) -> Result<(), Failure> {
        let checkpoint = self.run.persist(step, wait).await?;
        self.print(&checkpoint, json!({}), &format!("{}: uploaded", self.url(&checkpoint)))
    }

    fn print_deletes(&self, pruned: Vec<Pruned>, dry_run: bool) -> Result<(), Failure> {
        let mut tally = Tally::default();
        for Pruned { checkpoint, result, warning, .. } in pruned {
            warning.iter().for_each(|warning| warn(warning, self.format));
            let name = self.url(&checkpoint);
            let (fields, text, result) = match result.map_err(Failure::from) {
                Ok(Pruning::Deleted) if dry_run => {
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
        fields["detail"] = if checkpoint.detail.is_empty() { json!(null) } else { json!(checkpoint.detail) };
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
