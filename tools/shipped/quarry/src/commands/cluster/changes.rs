//! Collects the changes that `quarry cluster files` or `install` intends, and then shows or applies them. A mistake or
//! a dry run therefore writes nothing.

use super::{
    node::CONFIG_FILE,
    resize,
    systemd::{self, USER},
};
use quarry_crashsafe as crashsafe;
use quarry_tools_common::{
    exit::{Failure, Format},
    stderr,
    stdout::line,
};
use serde_json::json;
use std::{
    fs::{self, File, Permissions},
    io::{self, Write as _},
    os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _, fchown},
    path::{Path, PathBuf},
};

/// Who may read a file or a folder.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    Everyone,
    /// Only the user who runs the command.
    Caller,
    /// Only the user as whom the nodes run.
    Node,
}

/// What happens to a file that exists with other contents.
#[derive(Clone, Copy)]
pub(super) enum IfDifferent {
    Replace,
    /// The file stays, with a warning that ends in this text.
    Keep(&'static str),
}

impl IfDifferent {
    /// The rule for the files that `--update` replaces.
    pub(super) const fn of_update(is_update: bool) -> Self {
        if is_update { Self::Replace } else { Self::Keep("--update replaces it") }
    }
}

enum Change {
    Folder { path: PathBuf, access: Access, exists: bool },
    File { path: PathBuf, access: Access, text: String, exists: bool },
    Run(Vec<String>),
}

#[derive(Default)]
pub(super) struct Changes {
    /// They are applied in this order.
    changes: Vec<Change>,
    warnings: Vec<String>,
}

impl Changes {
    /// Creates a folder unless it exists.
    pub(super) fn folder(&mut self, path: &Path, access: Access) {
        if !path.is_dir() {
            self.changes.push(Change::Folder { path: path.to_owned(), access, exists: false });
        }
    }

    /// Makes the nodes' user the owner of an existing folder.
    pub(super) fn give_to_node(&mut self, path: &Path) {
        self.changes.push(Change::Folder { path: path.to_owned(), access: Access::Node, exists: true });
    }

    /// Writes `text` to a file that is missing, or that differs and may be replaced. Returns whether it is written.
    pub(super) fn file(&mut self, path: &Path, access: Access, text: &str, rule: IfDifferent) -> Result<bool, Failure> {
        let found = match fs::read_to_string(path) {
            Ok(found) => Some(found),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(Failure::of_file(path, &error)),
        };
        if let Some(found) = &found {
            if means_the_same(found, text) {
                return Ok(false);
            }
            if let IfDifferent::Keep(advice) = rule {
                self.warn(format!("{} differs and stays as it is; {advice}", path.display()));
                return Ok(false);
            }
            if path.ends_with(CONFIG_FILE) {
                self.warnings.extend(resize::warning(path, found, text));
            }
        }
        let exists = found.is_some();
        self.changes.push(Change::File { path: path.to_owned(), access, text: text.to_owned(), exists });
        Ok(true)
    }

    /// The text that will be written to `path`, if any.
    pub(super) fn new_text(&self, path: &Path) -> Option<&str> {
        self.changes.iter().find_map(|change| match change {
            Change::File { path: written, text, .. } if written == path => Some(text.as_str()),
            Change::File { .. } | Change::Folder { .. } | Change::Run(_) => None,
        })
    }

    /// Runs a program with its arguments.
    pub(super) fn run(&mut self, words: &[&str]) {
        self.changes.push(Change::Run(words.iter().map(ToString::to_string).collect()));
    }

    pub(super) fn warn(&mut self, warning: String) {
        self.warnings.push(warning);
    }

    /// One line for each change, such as `create /etc/quarry/cluster.toml`.
    pub(super) fn lines(&self) -> Vec<String> {
        let describe = |change: &Change| match change {
            Change::Folder { path, exists: false, .. } => format!("create {}/", path.display()),
            Change::Folder { path, exists: true, .. } => format!("give {}/ to the user {USER}", path.display()),
            Change::File { path, exists: false, .. } => format!("create {}", path.display()),
            Change::File { path, exists: true, .. } => format!("replace {}", path.display()),
            Change::Run(words) => format!("run {}", words.join(" ")),
        };
        self.changes.iter().map(describe).collect()
    }

    /// Each file is written atomically, so the command can be repeated after a failure.
    pub(super) async fn apply(&self) -> Result<(), Failure> {
        for change in &self.changes {
            match change {
                Change::Folder { path, access, .. } => {
                    let rights = Rights::of(*access, 0o755).await?;
                    make_folder(path, rights).map_err(|error| Failure::of_file(path, &error))?;
                }
                Change::File { path, access, text, .. } => {
                    let rights = Rights::of(*access, 0o644).await?;
                    write_file(path, rights, text).map_err(|error| Failure::of_file(path, &error))?;
                }
                Change::Run(words) => {
                    systemd::output_of(words).await?;
                }
            }
        }
        Ok(())
    }

    pub(super) fn print_warnings(&self) {
        for warning in &self.warnings {
            stderr::line(format_args!("warning: {warning}"));
        }
    }

    /// Prints the changes, and then the `result` of applying them. A dry run has no result.
    pub(super) fn print(&self, result: Option<&str>, format: Format) -> Result<(), Failure> {
        let mut lines = self.lines();
        if format == Format::Json {
            let dry_run = result.is_none();
            line(json!({ "changes": lines, "warnings": self.warnings, "dry_run": dry_run, "result": result }))?;
            return Ok(());
        }
        if lines.is_empty() && self.warnings.is_empty() {
            lines.push("nothing to change".to_owned());
        }
        lines.push(result.unwrap_or("dry run: nothing was changed").to_owned());
        Ok(line(lines.join("\n"))?)
    }
}

/// The comments, the order and the line endings of a TOML file make no difference.
fn means_the_same(one: &str, other: &str) -> bool {
    match (one.parse::<toml::Table>(), other.parse::<toml::Table>()) {
        (Ok(one), Ok(other)) => one == other,
        _ => one == other,
    }
}

/// The mode and the owner of a file or a folder.
#[derive(Clone, Copy)]
struct Rights {
    mode: u32,
    /// `None` stands for the caller.
    owner: Option<systemd::Account>,
}

impl Rights {
    async fn of(access: Access, public_mode: u32) -> Result<Self, Failure> {
        let private_mode = public_mode & 0o700;
        Ok(match access {
            Access::Everyone => Self { mode: public_mode, owner: None },
            Access::Caller => Self { mode: private_mode, owner: None },
            Access::Node => Self { mode: private_mode, owner: Some(systemd::node_account().await?) },
        })
    }

    fn set_on(self, file: &File) -> io::Result<()> {
        if let Some(owner) = self.owner {
            fchown(file, Some(owner.user), Some(owner.group))?;
        }
        file.set_permissions(Permissions::from_mode(self.mode))
    }
}

fn make_folder(path: &Path, rights: Rights) -> io::Result<()> {
    crashsafe::create_dir_all(path)?;
    rights.set_on(&File::open(path)?)
}

/// Unlike [`crashsafe::replace`], this follows no symbolic link, because root writes into folders of the nodes' user.
/// The file has its owner before a running node can see it.
fn write_file(path: &Path, rights: Rights, text: &str) -> io::Result<()> {
    let temporary = path.with_extension(format!("{}.tmp", std::process::id()));
    let mut file = File::options().write(true).create_new(true).mode(crashsafe::SECRET).open(&temporary)?;
    let mut finish = || {
        rights.set_on(&file)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        crashsafe::rename(&temporary, path)
    };
    let result = finish();
    if result.is_err() {
        let _ = fs::remove_file(&temporary);
    }
    result
}
