//! Writes an object to a file or to standard output, unless the file has its bytes.

use crate::commands::objects::{
    input::{Input, Source},
    output::Output,
    transfer::{Copied, Step, Transfers, compare},
};
use quarry_tools_common::exit::{Code, Failure};
use std::path::Path;

/// How often a download starts over because its object was overwritten.
const RESTARTS_MAX: u32 = 32;

impl Transfers {
    /// Writes an object to `path`, or to standard output. If the object is replaced meanwhile, the download starts
    /// over, unless some of its bytes are already visible in the target.
    pub(super) async fn download(
        &self,
        step: Step<'_>,
        mut input: Input,
        path: Option<&Path>,
    ) -> Result<Copied, Failure> {
        let Some(Source::Object(objects, _)) = step.source else {
            unreachable!("a local target has an object as source")
        };
        let mut is_visible = false;
        let mut restarts = 0;
        loop {
            let version = |input: &Input| input.stat.as_ref().and_then(|stat| stat.version);
            let read = version(&input);
            let failure = match self.download_once(step, input, path, &mut is_visible).await {
                Err(failure) if !is_visible && restarts < RESTARTS_MAX => failure,
                result => return result,
            };
            // Another program may have replaced the origin's object, which allows one restart. Where puts overwrite,
            // each new version allows another.
            let has_changed = failure.code == Code::Conflict && restarts == 0;
            let may_be_overwritten = objects.overwrites() && matches!(failure.code, Code::Conflict | Code::NotFound);
            if !has_changed && !may_be_overwritten {
                return Err(failure);
            }
            input = self.reopen(step).await?;
            if !has_changed && version(&input) == read {
                return Err(failure);
            }
            restarts += 1;
        }
    }

    /// Downloads one version. Sets `is_visible` if a failure would leave bytes in the target.
    async fn download_once(
        &self,
        step: Step<'_>,
        mut input: Input,
        path: Option<&Path>,
        is_visible: &mut bool,
    ) -> Result<Copied, Failure> {
        let stat = input.stat.clone().expect("a local target has an object as its source");
        if let Some(path) = path.filter(|path| self.skip_same && input.length == Some(stat.length) && path.is_file()) {
            let is_same = async {
                let mut old = Input::open(Source::File(path.to_owned()), None).await?;
                match compare::by_record(&mut old, &stat).await? {
                    Some(is_same) => Ok(is_same),
                    None => compare::by_bytes(&mut old, &mut input).await,
                }
            };
            match Box::pin(is_same).await {
                Ok(true) => return Ok(Copied { bytes: stat.length, source: Some(stat.clone()), stat, already: true }),
                Err(failure) if failure.code == Code::Unavailable => return Err(failure),
                // An unreadable file is replaced, and the download reports an unreadable object.
                Ok(false) | Err(_) => input.rewind(),
            };
        }
        if self.dry_run {
            return Ok(Copied { bytes: stat.length, source: Some(stat.clone()), stat, already: false });
        }
        // Fetch first, so that an unreadable object does not open a pipe or truncate a device.
        let mut next = input.next().await?;
        // The markers that name the old file go first, so that old and new files never look like one checkpoint.
        if path.is_some_and(Path::is_file) {
            self.markers.release(step.job).await?;
        }
        let mut bytes = 0;
        let output =
            path.map_or_else(|| Ok(Output::standard()), |path| Output::open(path, input.length.unwrap_or(0)))?;
        *is_visible = !output.is_temporary();
        while let Some(chunk) = next {
            let length = chunk.len() as u64;
            let (written, read) = tokio::join!(output.write(chunk), input.next());
            if !written? {
                self.is_pipe_closed.set(true);
                break;
            }
            bytes += length;
            self.downloaded.update(|downloaded| downloaded + length);
            next = read?;
        }
        output.finish(step.naming.and_then(|naming| naming.saved)).await?;
        Ok(Copied { source: Some(stat.clone()), stat, bytes, already: false })
    }
}
