//! Loads libfabric on first use and keeps it loaded until the process exits.
//!
//! This module limits the side effects of loading. Debian's build takes 0.2 s to initialise and installs signal
//! handlers. `bundle.rs` chooses between the host's library and the bundled one, and `settings.rs` configures them.

use crate::{
    FabricError,
    backend::{
        bundle,
        settings::{self, CACHE_MONITOR, SHARED_RECEIVE},
    },
    process::signals,
};
use libfabric_sys::{FILE, Library};
use std::{
    env,
    ffi::CString,
    fs,
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
    sync::OnceLock,
};

static LOADED: OnceLock<Result<Loaded, FabricError>> = OnceLock::new();

struct Loaded {
    library: Library,
    source: Source,
}

enum Source {
    Host {
        /// The value of `FI_MR_CACHE_MONITOR` before loading added its defaults.
        cache_monitor: Option<String>,
    },
    Bundled {
        file: PathBuf,
        /// Why the file with the verbs provider did not load. The host usually has no rdma-core then.
        without_verbs: Option<String>,
    },
}

/// Returns the library, loading it if necessary. Loading can take a third of a second.
pub(crate) fn library() -> Result<&'static Library, FabricError> {
    let loaded = LOADED.get_or_init(|| {
        let handlers = signals::Handlers::now();
        let loaded = bundle::folder().and_then(|folder| folder.as_deref().map_or_else(load_from_host, load_bundled));
        handlers.restore();
        loaded.map_err(|why| FabricError::LibraryMissing { why })
    });
    loaded.as_ref().map(|it| &it.library).map_err(Clone::clone)
}

fn load_from_host() -> Result<Loaded, String> {
    let cache_monitor = env::var_os(CACHE_MONITOR).map(|it| it.to_string_lossy().into_owned());
    if has_card() {
        settings::export_for_cards();
    }
    // SAFETY: `FILE` names libfabric.
    let library = unsafe { Library::open(FILE) }.map_err(|error| error.to_string())?;
    Ok(Loaded { library, source: Source::Host { cache_monitor } })
}

fn load_bundled(folder: &Path) -> Result<Loaded, String> {
    let load = |name: &str, without_verbs| {
        let file = folder.join(name);
        let path = CString::new(file.as_os_str().as_bytes()).map_err(|error| error.to_string())?;
        // SAFETY: only the bundled libraries have these names, and `lookup` returns constants or the environment's strings.
        let library = unsafe { Library::open_bundled(&path, settings::lookup) }.map_err(|error| error.to_string())?;
        Ok(Loaded { library, source: Source::Bundled { file, without_verbs } })
    };
    load(bundle::VERBS, None).or_else(|why: String| load(bundle::TCP, Some(why)))
}

/// Whether this host has an RDMA card other than EFA. This crate cannot use EFA, and its settings would slow down the
/// libraries that do.
#[must_use]
pub fn has_card() -> bool {
    let is_efa =
        |card: &fs::DirEntry| fs::read_link(card.path().join("device/driver")).is_ok_and(|it| it.ends_with("efa"));
    fs::read_dir("/sys/class/infiniband").is_ok_and(|cards| cards.flatten().any(|card| !is_efa(&card)))
}

fn source() -> Option<&'static Source> {
    LOADED.get()?.as_ref().ok().map(|it| &it.source)
}

/// Loads libfabric, and returns its file if it is the one that Quarry's releases bring.
#[must_use]
pub fn bundled_library() -> Option<&'static Path> {
    library().ok()?;
    match source()? {
        Source::Bundled { file, .. } => Some(file),
        Source::Host { .. } => None,
    }
}

/// Why the loaded library is the bundled one that has no verbs provider.
pub(crate) fn without_verbs() -> Option<&'static str> {
    match source()? {
        Source::Bundled { without_verbs, .. } => without_verbs.as_deref(),
        Source::Host { .. } => None,
    }
}

/// The value that the program gave `FI_MR_CACHE_MONITOR` before this crate loaded the host's library.
pub(crate) fn cache_monitor() -> Option<&'static str> {
    match source()? {
        Source::Host { cache_monitor } => cache_monitor.as_deref(),
        Source::Bundled { .. } => None,
    }
}

/// The value of `FI_OFI_RXM_USE_SRX` that the loaded library sees.
pub(crate) fn shared_receive() -> Option<String> {
    match source()? {
        Source::Host { .. } => env::var(SHARED_RECEIVE).ok(),
        Source::Bundled { .. } => settings::default_of(SHARED_RECEIVE.as_bytes()).map(|it| it.to_string_lossy().into()),
    }
}

/// The library if it is loaded already.
pub(crate) fn loaded() -> Option<&'static Library> {
    LOADED.get()?.as_ref().ok().map(|it| &it.library)
}
