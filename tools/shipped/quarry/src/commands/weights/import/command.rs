//! The steps of an import. Over a current version, all checks come before the attempt, which would fence the trainer.

use super::{
    super::{
        fit::Kind,
        pieces::{self, GROUP_BYTES},
    },
    finite::has_diverged,
    guard::{self, Current, Decision, Request},
    receipt::Receipt,
    source::Source,
};
use crate::commands::{
    objects::printable,
    values::interrupt::{end, interruption},
};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use quarry_client::{
    Client, Namespace,
    weights::{Attempt, Layout, Slice, Tensor, VersionId, VersionInfo, Weights, WeightsError},
};
use quarry_tools_common::{
    exit::{Code, Failure},
    machine,
};
use ring::digest::{Context, SHA256};
use std::{ffi::OsStr, sync::Arc};

/// The pieces that are read at once, which hides the round trips to a folder of objects.
const READS: usize = 8;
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
    client: &Client,
    namespace: &Namespace,
    weights: &Weights,
    path: &OsStr,
    request: Request,
) -> Result<Outcome, Failure> {
    let work = async {
        let source = Source::open(client, path, request.is_adapter).await?;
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
        let kind = match self.kind_of(version).await {
            Ok(kind) => Some(kind),
            Err(WeightsError::Lost { .. }) => None,
            Err(error) => return Err(error.into()),
        };
        current.is_lost = kind.is_none();
        let receipt = match Receipt::read(self.namespace, self.weights.name()).await {
            Err(_) if current.is_lost => None,
            receipt => receipt?,
        };
        let mut hash = Context::new(&SHA256);
        for group in &self.groups {
            self.read(group, &mut hash).await?;
        }
        let sha256 = hash.finish();
        let is_same = |it: &Receipt| {
            it.sha256 == sha256.as_ref() && it.files_sha256.as_ref().is_none_or(|it| *it == self.files_sha256())
        };
        let imported = receipt.filter(is_same).map(|receipt| receipt.version);
        let decision = guard::decide(self.request, current, imported)?;
        if let (Decision::Publish { .. }, Some(kind)) = (&decision, kind) {
            kind.check_successor(&Kind::new(self.request.is_adapter, self.layout.tensors()))?;
        }
        Ok(decision)
    }

    async fn kind_of(&self, version: &VersionInfo) -> Result<Kind, WeightsError> {
        let held = self.weights.open(version.id).await?;
        self.weights.check_whole(version).await?;
        Ok(Kind::of(&held))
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
            self.weights.write(attempt, &self.layout, rank, &self.read(group, &mut hash).await?).await?;
        }
        let version = self.weights.commit_with_files(attempt, &self.layout, &self.source.small_files).await?;
        let receipt = Receipt {
            sha256: hash.finish().as_ref().to_vec(),
            files_sha256: Some(self.files_sha256()),
            version: version.id,
        };
        if let Err(error) = receipt.write(self.namespace, self.weights.name()).await {
            tracing::warn!(%error, "import not recorded; a repeat will be refused");
        }
        Ok(version)
    }

    fn files_sha256(&self) -> Vec<u8> {
        let mut hash = Context::new(&SHA256);
        for (name, bytes) in self.source.small_files.iter() {
            hash.update(format!("{name:?} {}", bytes.len()).as_bytes());
            hash.update(bytes);
        }
        hash.finish().as_ref().to_vec()
    }

    /// Reads and checks the pieces of a group, and adds them to `hash`.
    async fn read(&self, group: &[Slice], hash: &mut Context) -> Result<Vec<(Slice, Vec<u8>)>, Failure> {
        let mut pieces = Vec::new();
        let contents: Vec<_> =
            stream::iter(group).map(|piece| self.source.read(piece)).buffered(READS).try_collect().await?;
        for (piece, bytes) in group.iter().zip(contents) {
            let Tensor { name, dtype, shape, .. } = piece.tensor();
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
