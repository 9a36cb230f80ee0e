//! Stores to test against, and the steps of an upload.

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use md5::{Digest as _, Md5};
use quarry_origin::{Change, ListRequest, Origin, OriginTime, Part, Settings, Stored, Upload};
use quarry_origin_emulators::{Emulator, Kind};
use quarry_wire::{
    ids::WriterId,
    object::{Checksum, Layout, Metadata, ObjectKey},
    version::{HybridClock, Version},
};
use std::{
    fs,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};
use tempfile::TempDir;

pub(crate) const CONTAINER: &str = "saved";

pub(crate) enum Store {
    Folder(TempDir),
    Cloud(Emulator),
}

impl Store {
    pub(crate) fn folder() -> Self {
        Self::Folder(TempDir::new().expect("a temporary folder"))
    }

    pub(crate) fn cloud(kind: Kind) -> Self {
        let mut emulator = Emulator::start(kind);
        emulator.create_container(CONTAINER);
        Self::Cloud(emulator)
    }

    pub(crate) fn is(&self, kind: Kind) -> bool {
        matches!(self, Self::Cloud(emulator) if emulator.kind() == kind)
    }

    /// Each call gives an independent client, like that of another data node.
    pub(crate) fn open(&self, prefix: &str) -> Arc<dyn Origin> {
        match self {
            Self::Folder(root) => {
                let settings = Settings::with_environment(Some(root.path().to_owned()), [("", ""); 0]);
                open_with(&format!("folder://{CONTAINER}/{prefix}"), &settings)
            }
            Self::Cloud(emulator) => open(&format!("{}/{prefix}", emulator.url(CONTAINER)), emulator.environment()),
        }
    }

    /// Writes as another program.
    pub(crate) fn put(&self, name: &str, bytes: &[u8]) {
        match self {
            Self::Folder(root) => {
                let (temporary, path) = (root.path().join("new"), root.path().join(CONTAINER).join(name));
                fs::create_dir_all(path.parent().expect("it is in the container")).expect("a folder");
                fs::write(&temporary, bytes).and_then(|()| fs::rename(&temporary, path)).expect("a file");
            }
            Self::Cloud(emulator) => emulator.put(CONTAINER, name, bytes),
        }
    }

    /// Reads as another program.
    pub(crate) fn get(&self, name: &str) -> Option<Vec<u8>> {
        match self {
            Self::Folder(root) => fs::read(root.path().join(CONTAINER).join(name)).ok(),
            Self::Cloud(emulator) => emulator.get(CONTAINER, name),
        }
    }
}

pub(crate) fn open(url: &str, environment: Vec<(String, String)>) -> Arc<dyn Origin> {
    open_with(url, &Settings::with_environment(None, environment))
}

pub(crate) fn open_with(url: &str, settings: &Settings) -> Arc<dyn Origin> {
    quarry_origin::open(&url.parse().expect("a valid URL"), settings).expect("valid settings")
}

pub(crate) fn variables(pairs: &[(&str, &str)]) -> Vec<(String, String)> {
    pairs.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect()
}

pub(crate) fn key(text: &str) -> ObjectKey {
    ObjectKey::new(text).expect("a valid key")
}

/// An object of a new version, and its upload.
pub(crate) struct Object {
    pub(crate) upload: Upload,
    pub(crate) bytes: Bytes,
}

impl Object {
    pub(crate) fn new(name: &str, bytes: impl Into<Bytes>) -> Self {
        static CLOCK: AtomicU64 = AtomicU64::new(HybridClock::at(1_700_000_000_000).0);
        let bytes = bytes.into();
        let upload = Upload {
            key: key(name),
            version: Version { clock: HybridClock(CLOCK.fetch_add(2, Ordering::Relaxed)), writer: WriterId([7; 16]) },
            layout: Layout::new(bytes.len() as u64).expect("a small object"),
            checksum: Checksum(crc_fast::crc32_iscsi(&bytes)),
            md5: Some(Md5::digest(&bytes).into()),
            content_type: "text/csv; name=\"a b\"".to_owned(),
            metadata: Metadata::new([("run", "a=b c"), ("7-of.them", "x"), ("empty", ""), ("hdi_isfolder", "true")])
                .expect("valid pairs"),
            id: "unset".to_owned(),
            replaces: None,
        };
        Self { upload, bytes }
    }

    pub(crate) fn part(&self, number: u32) -> Part {
        let range = self.upload.layout.bytes_of(self.upload.layout.part(number));
        let [start, end] = [range.start, range.end].map(|offset| usize::try_from(offset).expect("a small object"));
        let bytes = self.bytes.slice(start..end);
        let chunks: Vec<_> = bytes.chunks(1 << 20).map(|chunk| Ok(bytes.slice_ref(chunk))).collect();
        Part { number, crc: crc_fast::crc32_iscsi(&bytes), body: stream::iter(chunks).boxed() }
    }

    pub(crate) async fn begin(&mut self, origin: &dyn Origin) {
        self.upload.id = origin.begin(&self.upload).await.expect("the upload begins");
    }

    /// Begins the upload and stages all parts.
    pub(crate) async fn stage(&mut self, origin: &dyn Origin) -> Vec<String> {
        self.begin(origin).await;
        let mut receipts = Vec::new();
        for number in 0..self.upload.layout.parts() {
            receipts.push(origin.stage(&self.upload, self.part(number)).await.expect("the part is staged"));
        }
        receipts
    }

    pub(crate) async fn commit(&self, origin: &dyn Origin, receipts: &[String]) -> Change {
        origin.commit(&self.upload, receipts, later(origin).await).await
    }

    pub(crate) async fn put(&mut self, origin: &dyn Origin) -> Stored {
        let receipts = self.stage(origin).await;
        assert_eq!(self.commit(origin, &receipts).await, Change::Done, "{}", self.upload.key);
        head(origin, self.upload.key.as_str()).await.expect("the object exists")
    }

    pub(crate) const fn identity(&self) -> Option<(Version, Checksum)> {
        Some((self.upload.version, self.upload.checksum))
    }
}

pub(crate) async fn now(origin: &dyn Origin) -> OriginTime {
    origin.head(&key("clock")).await.expect("the origin answers").at
}

/// A deadline that no test reaches.
pub(crate) async fn later(origin: &dyn Origin) -> OriginTime {
    OriginTime(now(origin).await.0 + 600_000)
}

pub(crate) async fn head(origin: &dyn Origin, name: &str) -> Option<Stored> {
    origin.head(&key(name)).await.expect("the origin answers").object
}

pub(crate) async fn delete(origin: &dyn Origin, name: &str, stored: &Stored) -> Change {
    origin.delete(&key(name), &stored.etag, later(origin).await).await
}

/// Follows the resume tokens to the end.
pub(crate) async fn list(origin: &dyn Origin, prefix: &str, after: &str, limit: u32) -> Vec<String> {
    let (mut keys, mut resume) = (Vec::<String>::new(), None);
    loop {
        let after = keys.last().map_or(after, String::as_str);
        let page = origin.list(ListRequest { prefix, after, resume: resume.as_deref(), limit }).await.expect("a page");
        assert!(page.entries.len() <= limit as usize && keys.len() < 10_000);
        keys.extend(page.entries.iter().map(|entry| entry.key.to_string()));
        resume = page.resume;
        if resume.is_none() {
            return keys;
        }
    }
}

pub(crate) async fn passes_check(origin: &dyn Origin) {
    let steps: Vec<_> = quarry_origin::check(origin, false).await.into_iter().map(|it| (it.name, it.result)).collect();
    assert_eq!(steps, ["list", "upload", "commit", "create-once", "read", "delete"].map(|name| (name, Ok(()))));
}
