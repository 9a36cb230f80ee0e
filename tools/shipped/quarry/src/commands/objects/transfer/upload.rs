//! Stores a source as an object in the cluster, for `Transfers`. With `skip_same`, an existing object with the same
//! bytes and options counts as copied. "Upload" here is this put, not the later copying to the origin.

use crate::commands::objects::{
    input::{Input, Source},
    markers::delete_marker,
    state_name,
    transfer::{Copied, Step, Transfers, compare, compare::Hasher, existing::confirm},
};
use futures::future::OptionFuture;
use quarry_client::{
    ObjectError, ObjectKey, ObjectOptions, ObjectStat, Objects, UploadMode, UploadState, rules::with_save_time,
};
use quarry_tools_common::exit::{Code, Failure};
use quarry_wire::object::is_content_type;
use std::sync::atomic::Ordering;

impl Transfers {
    /// Stores `input` under `key`.
    ///
    /// Where puts overwrite, it first tries a put that replaces nothing, which compares an existing object. Only if
    /// that differs does it read the source again and replace the object. A source that cannot be read twice is not
    /// compared.
    pub(super) async fn upload(
        &self,
        step: Step<'_>,
        mut input: Input,
        objects: &Objects,
        key: &ObjectKey,
    ) -> Result<Copied, Failure> {
        if objects.overwrites()
            && self.skip_same
            && !self.is_conditional
            && step.source.is_some()
            && input.length.is_some()
        {
            let mut exists = false;
            let options = self.options.clone().create_once();
            let held = self.find_held(objects, key).await?;
            let failure = match self.create(step, input, (objects, key), held, options, &mut exists).await {
                Err(failure) if exists && matches!(failure.code, Code::Conflict | Code::Error) => failure,
                result => return result,
            };
            // An object without a version is another program's, and no put replaces it.
            let own = objects.stat(key).await?.filter(|stat| stat.version.is_some());
            match own {
                Some(stat) if self.dry_run => {
                    return Ok(Copied { bytes: stat.length, stat, source: None, already: false });
                }
                Some(stat) => {
                    if let Some(rotation) = &self.rotation {
                        rotation.before_change(step.job).await?;
                    }
                    // The markers that name the old object must go before it is replaced.
                    self.markers.release(step.job).await?;
                    self.markers.note_overwrite(step.job, &stat);
                    // The origin keeps a replaced marker until the new one is uploaded, and must not lose its parts first.
                    let upload = self.requested.upload.unwrap_or_else(|| objects.policy().upload);
                    if upload != UploadMode::Auto && self.markers.has_surplus_parts(key) {
                        delete_marker(objects, &stat).await?;
                    }
                }
                None if self.dry_run => return Err(failure),
                None => {}
            }
            input = self.reopen(step).await?;
        }
        let held = if objects.overwrites() { None } else { self.find_held(objects, key).await? };
        self.create(step, input, (objects, key), held, self.options.clone(), &mut false).await
    }

    /// The object under `key`, if one is expected and the cluster has its pages. A put that replaces nothing would only
    /// be refused then. About any other object, that put must ask the origin, which may have lost it.
    async fn find_held(&self, objects: &Objects, key: &ObjectKey) -> Result<Option<ObjectStat>, Failure> {
        if !self.expects_targets || self.is_conditional || self.dry_run {
            return Ok(None);
        }
        let found = objects.with_options(ObjectOptions::new().cluster_only(true)).stat(key).await?;
        Ok(found.filter(|stat| stat.cached))
    }

    /// Stores `input`, or compares it with the existing object, which may be known as `held`. Sets `is_taken` in that
    /// case.
    async fn create(
        &self,
        step: Step<'_>,
        mut input: Input,
        (objects, key): (&Objects, &ObjectKey),
        held: Option<ObjectStat>,
        options: ObjectOptions,
        is_taken: &mut bool,
    ) -> Result<Copied, Failure> {
        let source = input.stat.clone();
        let stored = match self.dry_run || held.is_some() {
            true => Err(ObjectError::Exists { key: key.clone(), version: held.as_ref().and_then(|it| it.version) }),
            false => Box::pin(self.put(step, &mut input, objects, key, options)).await?,
        };
        let exists = match stored {
            Ok(stat) => return Ok(Copied { bytes: stat.length, stat, source, already: false }),
            Err(error @ ObjectError::Exists { .. }) => Failure::from(error),
            Err(error) => return Err(error.into()),
        };
        *is_taken = true;
        let found = if self.skip_same && held.is_none() { objects.stat(key).await? } else { held };
        let Some(mut stat) = found else { return Err(exists) };
        if matches!(stat.state, Some(UploadState::Expired | UploadState::Conflict)) {
            return Err(exists.about(|_| format!("the object {key} exists already, in state {}", state_name(&stat))));
        }
        if !input.rewind() {
            return Err(exists.about(|_| format!("another put has created the object {key} meanwhile")));
        }
        let is_same = match Box::pin(compare::by_record(&mut input, &stat)).await? {
            Some(is_same) => is_same,
            None => {
                let mut theirs = Input::open(Source::Object(objects.clone(), key.clone()), None).await?;
                stat = theirs.stat.clone().unwrap_or(stat);
                Box::pin(compare::by_reading(&mut input, &mut theirs)).await?
            }
        };
        if !is_same {
            let message = format!("the object {key} exists with other bytes");
            return Err(exists.about(|_| message));
        }
        let moved = if self.is_move { source.as_ref() } else { None };
        if let Some(difference) = self.requested.difference(objects, &stat, moved, self.wait_origin.is_some()) {
            let message = format!("the object {key} exists with the same bytes, but {difference}");
            return Err(exists.about(|_| message));
        }
        // A marker that names replaced or deleted objects would never reach the origin, so it is put again.
        if let Some(naming) = step.naming
            && self.markers.is_outdated(objects, &stat, naming).await?
        {
            if self.is_conditional {
                return Err(exists.about(|_| format!("the marker {key} exists, but names other objects")));
            }
            // Its bytes are those of the source, so this loses nothing, even where objects are created once.
            delete_marker(objects, &stat).await?;
            let stat =
                Box::pin(self.put(step, &mut self.reopen(step).await?, objects, key, self.options.clone())).await??;
            return Ok(Copied { bytes: stat.length, stat, source, already: false });
        }
        let confirmed = if self.dry_run { Ok(stat) } else { confirm(objects, stat, self.wait_origin).await };
        let stat = match confirmed {
            Err(error @ ObjectError::Changed { .. }) => return Err(exists.about(|it| format!("{it}, but {error}"))),
            result => result?,
        };
        Ok(Copied { bytes: stat.length, stat, source, already: true })
    }

    /// Stores `input` with the attributes of its source. The outer error is that of the source.
    async fn put(
        &self,
        step: Step<'_>,
        input: &mut Input,
        objects: &Objects,
        key: &ObjectKey,
        options: ObjectOptions,
    ) -> Result<Result<ObjectStat, ObjectError>, Failure> {
        let inherited = input.stat.as_ref().and_then(|stat| stat.content_type.as_ref());
        let inherited = inherited.filter(|text| self.requested.content_type.is_none() && is_content_type(text));
        let options = inherited.into_iter().fold(options, ObjectOptions::content_type);
        let metadata = self.requested.metadata.as_ref().or_else(|| Some(&input.stat.as_ref()?.metadata));
        let metadata = metadata.cloned().unwrap_or_default();
        let options = input.length.into_iter().fold(options, ObjectOptions::expected_length);
        let options = options.metadata(metadata.clone()).progress(self.stored.clone());
        if let Some(naming) = step.naming.filter(|naming| !naming.parts.is_empty()) {
            let dated = match naming.saved {
                Some(saved) => with_save_time(metadata, saved),
                None => metadata,
            };
            let mut marking = options.metadata(dated).after(naming.parts.clone());
            if let Some(ttl) = naming.ttl {
                marking = marking.ttl(ttl);
            }
            return self.write(input, &objects.with_options(marking), key).await;
        }
        self.write(input, &objects.with_options(options), key).await
    }

    async fn write(
        &self,
        input: &mut Input,
        objects: &Objects,
        key: &ObjectKey,
    ) -> Result<Result<ObjectStat, ObjectError>, Failure> {
        let known = compare::known_digest(input);
        if let Some(bytes) = input.whole().cloned() {
            return Ok(objects.put_with(key, bytes, known.unwrap_or_default()).await);
        }
        if let Some(window) = input.window()
            && !self.hashes
        {
            return Ok(objects.put_file(key, &window.file, window.range.clone()).await);
        }
        let mut writer = match objects.create(key).await {
            Ok(writer) => writer,
            Err(error) => return Ok(Err(error)),
        };
        // The hash is of the very chunks that are stored, whatever happens to the file.
        let mut hasher = if self.hashes && known.is_none() { Some(Hasher::new()) } else { None };
        let mut next = input.next().await?;
        while let Some(chunk) = next {
            let hash = OptionFuture::from(hasher.map(|hasher| hasher.add(chunk.clone())));
            let write = async {
                match writer.write(&chunk).await {
                    Ok(()) => input.next().await.map(Ok),
                    Err(error) => Ok(Err(error)),
                }
            };
            let (hashed, read) = tokio::join!(hash, write);
            hasher = hashed.transpose()?;
            next = match read? {
                Ok(next) => next,
                Err(error) => return Ok(Err(error)),
            };
        }
        // Ctrl-C also kills the writer of a pipe, and that end of input may arrive before the signal is handled.
        if self.is_interrupted.load(Ordering::SeqCst) {
            std::future::pending::<()>().await;
        }
        Ok(writer.finish_with(hasher.map(Hasher::finish).or(known).unwrap_or_default()).await)
    }
}
