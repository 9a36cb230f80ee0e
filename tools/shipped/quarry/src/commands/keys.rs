//! `quarry keys`: creates the root key and master keys, and issues and revokes certificates.
//!
//! A node has two keys. The signing key (`node.key`) is certified once and valid until revoked. The TLS key (`tls.pem`)
//! authenticates connections; its certificate expires and must be renewed.

use crate::cli::{KeysCommand, RevokeArgs, ValidityArgs};
use quarry_admin::revocations::List;
use quarry_client::{Clock as _, SystemClock};
use quarry_daemon::config::NODE_CREDENTIALS;
use quarry_keys::{
    credentials,
    credentials::Validity,
    identity::{Identity as Signer, IdentityError, Root, random, write_secret_over},
    master_key::MasterKeyFile,
};
use quarry_tools_common::{
    exit::{Code, Failure, Format},
    output::{plural, shell_word},
    owner,
    stdout::line,
};
use quarry_trust::{
    Identity,
    revoked::{Issued, serial_of_name},
};
use quarry_wire::{
    certificate::Role,
    ids::{CertificateSerial, NodeId},
};
use serde_json::json;
use std::{fs, io, path::Path, time::Duration};

/// File of a node's signing key, in its folder.
pub(super) const NODE_KEY: &str = "node.key";
const LOCK_ATTEMPTS: u32 = 500;
const LOCK_PAUSE: Duration = Duration::from_millis(20);
const DAY: Duration = Duration::from_secs(24 * 60 * 60);

pub(crate) fn run(command: KeysCommand, format: Format) -> Result<(), Failure> {
    match command {
        KeysCommand::Revoke(args) => revoke(&args, format),
        KeysCommand::Root { out } => root(&out, format),
        KeysCommand::Master { out, new_key } => master(&out, new_key, format),
        KeysCommand::Node { root, role, id, addresses, out, new_key, lasting } => {
            let root = read(&root)?;
            let identity = Identity::node(root.cluster, role, NodeId(id)).map_err(Failure::usage)?;
            // Issue first, so that an invalid address does not cost the signing key.
            let pem = credentials::issue(&root, &identity, &addresses, validity(&lasting)).map_err(Failure::of)?;
            // The owner of a folder further up need not be the node's user, and must not get its keys.
            if out.is_dir() {
                owner::write_as_owner_of(&out)?;
            }
            ensure_signing_key(&root, role, NodeId(id), &out, new_key)?;
            install(&pem, &[&out.join(NODE_KEY), &out.join(NODE_CREDENTIALS)], &lasting, format)
        }
        KeysCommand::Client { root, roles, name, namespaces, out, lasting } => {
            let root = read(&root)?;
            let identity = Identity::client(root.cluster, &roles, &name).and_then(|it| it.limited_to(&namespaces));
            let identity = identity.map_err(Failure::usage)?;
            check_replaceable(&out)?;
            let pem = credentials::issue(&root, &identity, &[], validity(&lasting)).map_err(Failure::of)?;
            install(&pem, &[&out], &lasting, format)
        }
    }
}

fn root(out: &Path, format: Format) -> Result<(), Failure> {
    let root = Root::generate().map_err(Failure::error)?;
    root.write(out).map_err(Failure::of)?;
    let cluster = root.cluster.to_string();
    let public = root.public().to_string();
    Ok(line(match format {
        Format::Json => json!({ "root": out, "cluster": cluster, "public": public }).to_string(),
        Format::Text => {
            let out = out.display();
            format!("{out}: the root key of a new cluster; keep it offline\nuuid = \"{cluster}\"\nroot = \"{public}\"")
        }
    })?)
}

fn master(out: &Path, is_addition: bool, format: Format) -> Result<(), Failure> {
    let file = MasterKeyFile::new(out);
    let (key, earlier) = if is_addition {
        fs::metadata(out).map_err(|error| Failure::of_file(out, &error))?;
        let _lock = lock_folder_of(out)?;
        let keys = file.add_key().map_err(Failure::error)?;
        (keys.current().id(), keys.all()[1..].iter().map(|key| key.id().to_string()).collect())
    } else {
        let explain = |error: io::Error| match error.kind() {
            io::ErrorKind::AlreadyExists => Failure::of_file(out, &error).hint("--new-key adds a key to this file"),
            _ => Failure::of_file(out, &error),
        };
        (file.create().map_err(explain)?, Vec::new())
    };
    Ok(line(match format {
        Format::Json => json!({ "file": out, "master_key": key.to_string(), "earlier": earlier }).to_string(),
        Format::Text if earlier.is_empty() => {
            format!("{}: master key {key}; keep a copy, because the data is lost without it", out.display())
        }
        Format::Text => format!(
            "{}: master key {key}, in front of {}; install the file on all nodes, then run: raft-admin encryption rotate-master-key",
            out.display(),
            plural(earlier.len(), "earlier key")
        ),
    })?)
}

/// Creates the node's signing key if it is missing, or replaces it if `new`. Refuses the key of another node.
fn ensure_signing_key(root: &Root, role: Role, id: NodeId, out: &Path, new: bool) -> Result<(), Failure> {
    fs::create_dir_all(out).map_err(|error| Failure::of_file(out, &error))?;
    let key = out.join(NODE_KEY);
    let exists = key.exists();
    if exists {
        read_signing_key(root, role, id, &key)?;
        // Keep the existing key by default, so that its signatures stay valid.
        if !new {
            return Ok(());
        }
    }
    let made = new_signing_key(root, role, id)?;
    if exists { made.write_over(&key) } else { made.write(&key) }.map_err(Failure::of)
}

/// Refuses the key of another node or cluster.
pub(super) fn read_signing_key(root: &Root, role: Role, id: NodeId, path: &Path) -> Result<Signer, Failure> {
    let existing = Signer::read(path, role, root.cluster, root.public()).map_err(Failure::of)?;
    if existing.node() != id {
        let what = format!("{} is the key of {}, not of {id}", path.display(), existing.node());
        return Err(Failure::new(Code::Conflict, what));
    }
    Ok(existing)
}

pub(super) fn new_signing_key(root: &Root, role: Role, id: NodeId) -> Result<Signer, Failure> {
    // The serial is random, so that the operator need not track the serials already issued. Its highest bit keeps
    // it apart from those of TLS credentials.
    let serial = CertificateSerial(u64::from_le_bytes(random().map_err(Failure::error)?) | 1 << 63);
    root.certify(serial, id, role).map_err(Failure::error)
}

/// Adds serials to the revocation list file and advances its number.
fn revoke(args: &RevokeArgs, format: Format) -> Result<(), Failure> {
    let root = read(&args.root)?;
    let named = named_credentials(args, &root)?;
    let _lock = lock_folder_of(&args.list)?;
    let before = List::read(&args.list, root.cluster, root.public()).map_err(Failure::of)?;
    let floor = args.after.map_or(0, u64::from);
    let added = args.serials.iter().copied().map(CertificateSerial).chain(named.iter().map(|(serial, _)| *serial));
    let list = List::after_number(before.as_ref(), floor, &root, added);
    list.write(&args.list).map_err(Failure::of)?;
    let statement = &list.signed.statement;
    let serials: Vec<u64> = statement.serials.iter().map(|serial| serial.0).collect();
    let number = statement.number;
    let count = plural(serials.len(), "serial");
    let path = args.list.display();
    let created = before.is_none();
    let note =
        if created { "\nthe file is new: the cluster refuses it if it lacks a serial revoked earlier" } else { "" };
    Ok(line(match format {
        Format::Json => {
            let named: Vec<_> =
                named.iter().map(|(serial, what)| json!({ "serial": serial.0, "revokes": what })).collect();
            json!({ "list": args.list, "number": number, "serials": serials, "created": created, "credentials": named })
                .to_string()
        }
        Format::Text => {
            let text = format!(
                "revocation list {number} with {count} is in {path}; publish it with: raft-admin revocation apply {}{note}",
                shell_word(&args.list)
            );
            named.iter().fold(text, |text, (serial, what)| format!("{text}\nserial {} revokes {what}", serial.0))
        }
    })?)
}

/// The serials of the credentials that the options name, each with what it revokes.
fn named_credentials(args: &RevokeArgs, root: &Root) -> Result<Vec<(CertificateSerial, String)>, Failure> {
    let check_cluster = |identity: &Identity| {
        if identity.cluster() != root.cluster {
            return Err(Failure::error(format!("{identity} is not of the root key's cluster {}", root.cluster)));
        }
        Ok(())
    };
    let mut named = Vec::new();
    for path in &args.credentials {
        let pem = fs::read(path).map_err(|error| Failure::of_file(path, &error))?;
        let unfit = || Failure::error(format!("{} holds no TLS credentials of Quarry", path.display()));
        let issued = Issued::from_pem(&pem).ok_or_else(unfit)?;
        check_cluster(&issued.identity)?;
        named.push((issued.serial, format!("the credentials of {} in {}", issued.identity, path.display())));
    }
    // The roles do not enter the serial of a name.
    let client = |name: &String| {
        if name.contains("://") { name.parse() } else { Identity::client(root.cluster, &[Role::Reader], name) }
    };
    let nodes = args.nodes.iter().map(|node| Identity::node(root.cluster, Role::DataNode, NodeId(*node)));
    for identity in args.names.iter().map(client).chain(nodes) {
        let identity = identity.map_err(Failure::usage)?;
        check_cluster(&identity)?;
        let kind = if identity.is_node() { "node" } else { "the client" };
        named.push((
            serial_of_name(&identity),
            format!("all present and future credentials of {kind} {}", identity.name()),
        ));
    }
    Ok(named)
}

/// Serializes updates of a list, so that concurrent commands lose no serial. The folder is locked because an update
/// replaces the file.
#[expect(clippy::disallowed_methods, reason = "a file lock has no timed wait, and no other task runs")]
pub(super) fn lock_folder_of(list: &Path) -> Result<fs::File, Failure> {
    let path = list.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or_else(|| Path::new("."));
    let folder = fs::File::open(path).map_err(|error| Failure::of_file(path, &error))?;
    for _ in 0..LOCK_ATTEMPTS {
        match folder.try_lock() {
            Err(fs::TryLockError::WouldBlock) => std::thread::sleep(LOCK_PAUSE),
            // A file system without locks must not prevent a revocation.
            Ok(()) | Err(fs::TryLockError::Error(_)) => return Ok(folder),
        }
    }
    Err(Failure::new(Code::Conflict, format!("{} is locked by another process; try again", path.display())))
}

fn read(root: &Path) -> Result<Root, Failure> {
    Root::read(root).map_err(|error| match &error {
        IdentityError::Io { source, .. } if source.kind() == io::ErrorKind::NotFound => {
            Failure::of(error).hint("quarry keys root makes the root key of a new cluster")
        }
        _ => Failure::of(error),
    })
}

pub(super) fn validity(lasting: &ValidityArgs) -> Validity {
    Validity::lasting(SystemClock.wall_ms(), DAY * lasting.days)
}

/// Refuses to overwrite anything but credentials: the wrong file could be the root key or a master key.
pub(super) fn check_replaceable(path: &Path) -> Result<(), Failure> {
    if !path.is_file() {
        return Ok(());
    }
    let bytes = fs::read(path).map_err(|error| Failure::of_file(path, &error))?;
    if bytes.trim_ascii().is_empty() || Issued::from_pem(&bytes).is_some() {
        return Ok(());
    }
    let what = format!("{} exists and holds no TLS credentials of Quarry: it was not replaced", path.display());
    Err(Failure::new(Code::Conflict, what).hint("name another file with --out, or remove this one"))
}

/// Writes `pem` to the last of `files`, and prints the serials of the new credentials and of those that they replace.
fn install(pem: &str, files: &[&Path], lasting: &ValidityArgs, format: Format) -> Result<(), Failure> {
    let file = files.last().expect("the credentials have a file");
    let old_pem = if file.is_file() { fs::read(file).ok() } else { None };
    let replaced = old_pem.and_then(|pem| Issued::from_pem(&pem)).map(|it| it.serial.0);
    write_secret_over(file, pem).map_err(Failure::of)?;
    let Issued { identity, serial, .. } = Issued::from_pem(pem.as_bytes()).expect("new credentials are well-formed");
    let days = lasting.days;
    let serial = serial.0;
    Ok(line(match format {
        Format::Json => {
            json!({ "identity": identity.to_string(), "files": files, "days": days, "serial": serial, "replaced": replaced }).to_string()
        }
        Format::Text => {
            let files: Vec<String> = files.iter().map(|file| file.display().to_string()).collect();
            let replaced = replaced.map_or_else(String::new, |it| {
                format!("; copies of the replaced ones, with serial {it}, work until they expire or are revoked")
            });
            format!(
                "{identity}, for {}: {}\nserial {serial} revokes these credentials{replaced}",
                plural(days, "day"),
                files.join(" ")
            )
        }
    })?)
}
