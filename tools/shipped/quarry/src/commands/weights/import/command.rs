//! The steps of an import. Over a current version, all checks come before the attempt, which would fence the trainer.

use super::{
    finite::has_diverged,
    guard::{self, Current, Decision, Request},
    pieces,
    receipt::Receipt,
    source::Source,
};
use crate::commands::{
    objects::printable,
    values::interrupt::{end, interruption},
};
use quarry_client::{
    Namespace,
    weights::{Attempt, Layout, Slice, Tensor, VersionId, VersionInfo, Weights, WeightsError},
};
use quarry_tools_common::{
    exit::{Code, Failure},
    machine,
};
use ring::digest::{Context, SHA256};
use std::{path::Path, sync::Arc};

/// An import keeps at most this many bytes of tensors in memory.
const GROUP_BYTES: usize = 512 << 20;
/// A message may quote a file, so only this many bytes of its start and of its end are shown.
const MESSAGE_END_BYTES: usize = 400;

/// What an import has done.
pub(crate) enum Outcome {
    Published(VersionInfo),
    /// The same tensors were already published as `imported`.
    Skipped {
        imported: VersionId,
        current: VersionInfo,
    },
}

struct Import<'a> {
    namespace: &'a Namespace,
    weights: &'a Weights,
    request: Request,
    source: Source,
    /// Each group is one rank of the layout.
    groups: Vec<Vec<Slice>>,
    layout: Layout,
}

pub(crate) async fn import(
    namespace: &Namespace,
    weights: &Weights,
    path: &Path,
    request: Request,
) -> Result<Outcome, Failure> {
    let work = async {
        let source = Source::open(path)?;
        check_size(namespace, &source, request.force)?;
        let groups = pieces::groups(source.tensors().cloned().collect(), GROUP_BYTES)?;
        let layout = Layout::plan(&groups)?;
        Import { namespace, weights, request, source, groups, layout }.run().await
    };
    Box::pin(work).await.map_err(|failure| failure.about(|message| printable(&shortened(message))))
}

impl Import<'_> {
    async fn run(&self) -> Result<Outcome, Failure> {
        let Some(current) = self.weights.versions().await?.pop() else {
            return self.publish(self.request.step.unwrap_or(0)).await.map(Outcome::Published);
        };
        match self.decide(&current).await? {
            Decision::Publish { step } => self.publish(step).await.map(Outcome::Published),
            Decision::Skip { imported } => Ok(Outcome::Skipped { imported, current }),
        }
    }

    async fn decide(&self, version: &VersionInfo) -> Result<Decision, Failure> {
        let mut current = Current { id: version.id, is_lost: false };
        if self.request.force {
            return guard::decide(self.request, current, None);
        }
        // A trainer may retire the version while the files are read, so the cluster is asked first.
        let tensors = match self.tensors_of(version).await {
            Ok(tensors) => Some(tensors),
            Err(WeightsError::Lost { .. }) => None,
            Err(error) => return Err(error.into()),
        };
        current.is_lost = tensors.is_none();
        let receipt = match Receipt::read(self.namespace, self.weights.name()).await {
            Err(_) if current.is_lost => None,
            receipt => receipt?,
        };
        let mut hash = Context::new(&SHA256);
        for group in &self.groups {
            self.read(group, &mut hash)?;
        }
        let sha256 = hash.finish();
        let imported = receipt.filter(|receipt| receipt.sha256 == sha256.as_ref()).map(|receipt| receipt.version);
        let decision = guard::decide(self.request, current, imported)?;
        if let (Decision::Publish { .. }, Some(tensors)) = (&decision, tensors) {
            guard::check_fit(&tensors, self.layout.tensors())?;
        }
        Ok(decision)
    }

    async fn tensors_of(&self, version: &VersionInfo) -> Result<Vec<Tensor>, WeightsError> {
        let held = self.weights.open(version.id).await?;
        self.weights.check_whole(version).await?;
        Ok(held.tensors().to_vec())
    }

    async fn publish(&self, step: u64) -> Result<VersionInfo, Failure> {
        let mut interrupted = interruption(&Arc::default()).map_err(Failure::error)?;
        let attempt = self.weights.begin(step, self.request.rewind).await?;
        let published = tokio::select! {
            published = self.write(attempt) => published,
            Some(signal) = interrupted.recv() => {
                drop(self.weights.abort(attempt).await);
                end(signal);
                Err(Failure::error("interrupted"))
            }
        };
        if published.is_err() {
            // The next publish cleans up if this fails too.
            drop(self.weights.abort(attempt).await);
        }
        published
    }

    async fn write(&self, attempt: Attempt) -> Result<VersionInfo, Failure> {
        let mut hash = Context::new(&SHA256);
        for (rank, group) in self.groups.iter().enumerate() {
            self.weights.write(attempt, &self.layout, rank, &self.read(group, &mut hash)?).await?;
        }
        let version = self.weights.commit(attempt, &self.layout).await?;
        let receipt = Receipt { sha256: hash.finish().as_ref().to_vec(), version: version.id };
        if let Err(error) = receipt.write(self.namespace, self.weights.name()).await {
            tracing::warn!(%error, "import not recorded; a repeat will be refused");
        }
        Ok(version)
    }

    /// Reads and checks the pieces of a group, and adds them to `hash`.
    fn read(&self, group: &[Slice], hash: &mut Context) -> Result<Vec<(Slice, Vec<u8>)>, Failure> {
        let mut pieces = Vec::new();
        for piece in group {
            let Tensor { name, dtype, shape, .. } = piece.tensor();
            let bytes = self.source.read(piece)?;
            if !self.request.force && has_diverged(piece.tensor(), &bytes) {
                return Err(Failure::error(format!("the tensor {name:?} has NaN or infinity"))
                    .hint("import another checkpoint, or pass --force if the model needs these values"));
            }
            hash.update(format!("{name:?} {dtype} {shape:?}").as_bytes());
            hash.update(&bytes);
            pieces.push((piece.clone(), bytes));
        }
        Ok(pieces)
    }
}

/// Refuses an empty model, and one that can never fit, before any element is read.
fn check_size(namespace: &Namespace, source: &Source, force: bool) -> Result<(), Failure> {
    let bytes = source.tensors().flat_map(Tensor::bytes).fold(0_u64, |sum, bytes| sum.saturating_add(bytes as u64));
    if bytes == 0 && !force {
        return Err(Failure::usage("all tensors of the model are empty")
            .hint("gather the parameters before you save them, or pass --force"));
    }
    let info = namespace.info();
    let needed = bytes.saturating_mul(info.least.into());
    if let Some(quota) = info.quota_bytes.filter(|quota| namespace.is_memory() && needed > *quota) {
        let [needed, quota] = [needed, quota].map(machine::size);
        let why = format!("the model needs {needed} with its copies, but the namespace has a quota of {quota}");
        return Err(Failure::new(Code::NoSpace, why).hint("raise it with quarry namespace set NAME --quota SIZE"));
    }
    Ok(())
}

fn shortened(message: &str) -> String {
    if message.len() <= 2 * MESSAGE_END_BYTES {
        return message.to_owned();
    }
    let start = &message[..message.floor_char_boundary(MESSAGE_END_BYTES)];
    let end = &message[message.ceil_char_boundary(message.len() - MESSAGE_END_BYTES)..];
    format!("{start} ... {end}")
}
