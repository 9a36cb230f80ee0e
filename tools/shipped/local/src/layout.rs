//! Creates and reopens the folder of a local cluster, for `LocalCluster`. The folder has the cluster's keys and files,
//! and a subfolder for each *member*, which is a meta node or data node. The crate's documentation lists the files.

use crate::{
    error::LocalError,
    spec::{FIRST_DATA_NODE, LocalSpec},
};
use quarry_admin::{BootstrapPlan, PlannedMeta};
use quarry_client::{Clock as _, Cluster, SystemClock, Tls};
use quarry_crashsafe as crashsafe;
use quarry_daemon::{
    config::{
        AdminSection, CONFIG_VERSION, CacheSection, DataMembershipSection, DataNodeFile, EncryptionSection,
        FabricSection, JournalSection, MemorySection, MetaFile, MetaMembershipSection, MetadataSection,
        NODE_CREDENTIALS, NodeSection, ObjectsSection, OriginSection, Overrides, ReadsSection, RepairSection, TlsMode,
        TlsSection, load,
    },
    local::{LAYOUT_FILE, ORIGIN_FOLDER},
};
use quarry_keys::{
    credentials,
    credentials::Validity,
    identity::{IdentityError, Root},
};
use quarry_meta::recovery::is_vacant;
use quarry_tools_common::member::Member;
use quarry_trust::{Identity, Trust};
use quarry_wire::{certificate::Role, ids::CertificateSerial};
use serde::{Deserialize, Serialize};
use std::{
    fs, io,
    net::SocketAddr,
    os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
    time::Duration,
};
use toml::Spanned;

/// Format version of the folder.
const LAYOUT_VERSION: u32 = 1;
/// Path of the cluster file from a member's folder. It is relative so that the cluster can be moved.
const CLUSTER_OF_MEMBER: &str = "../cluster.toml";
/// The file that exists while a cluster is being created, and so reveals an interrupted creation.
const UNFINISHED: &str = "unfinished";
/// The name of the credentials of a local cluster's clients, beside its cluster file.
const CLIENT_CREDENTIALS: &str = "client.pem";
/// The client name in those credentials.
const DEVELOPER: &str = "dev";
/// Validity of the credentials, which are reissued at each start.
const VALID_FOR: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// Nodes added after creation get certificate serials above this one.
const LATER_SERIALS: u64 = 1_000;

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct LayoutFile {
    version: u32,
    members: Vec<LayoutMember>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct LayoutMember {
    role: String,
    node: u64,
    address: SocketAddr,
}

/// The part of a member's configuration that names the cluster file.
#[derive(Deserialize)]
struct PartialConfig {
    node: PartialNodeSection,
}

#[derive(Deserialize)]
struct PartialNodeSection {
    cluster: Spanned<PathBuf>,
}

/// Removes the files of an interrupted creation. The folder was empty before that attempt.
fn clear(dir: &Path) -> io::Result<()> {
    for item in fs::read_dir(dir)? {
        let item = item?;
        if !is_made_by_creation(&item.file_name().to_string_lossy()) {
            continue;
        }
        if item.file_type()?.is_dir() { fs::remove_dir_all(item.path())? } else { fs::remove_file(item.path())? }
    }
    // Remove this file last, so that an interrupted cleanup is retried.
    fs::remove_file(dir.join(UNFINISHED))
}

/// Whether the creation writes a file or folder of this name. The user may have added others since, such as `data-sets`.
fn is_made_by_creation(name: &str) -> bool {
    let files = ["root.key", "bootstrap.toml", "cluster.toml", CLIENT_CREDENTIALS, LAYOUT_FILE];
    let is_file =
        |file: &&str| name.strip_prefix(*file).is_some_and(|rest| rest.is_empty() || rest.starts_with(".new-"));
    let number = name.strip_prefix("meta-").or_else(|| name.strip_prefix("data-"));
    // A new cluster has at most 9 meta nodes and 64 data nodes, so a folder such as `data-2024` is the user's.
    files.iter().any(is_file) || number.is_some_and(|it| it.parse::<u64>().is_ok_and(|it| it < 1_000))
}

/// The folder of a local cluster and its members.
#[derive(Debug)]
pub(super) struct Layout {
    dir: PathBuf,
    members: Vec<(Member, SocketAddr)>,
}

impl Layout {
    pub(super) fn exists(dir: &Path) -> bool {
        dir.join(LAYOUT_FILE).is_file()
    }

    /// Writes a new cluster into `dir`, one address per member, meta nodes first.
    pub(super) fn create(dir: &Path, spec: &LocalSpec, addresses: &[SocketAddr]) -> Result<Self, LocalError> {
        let io = |path: &Path| {
            let path = path.to_owned();
            move |source| LocalError::Io { path, source }
        };
        fs::create_dir_all(dir).map_err(io(dir))?;
        // Child processes and users of the printed paths may have another working directory.
        let dir = fs::canonicalize(dir).map_err(io(dir))?;
        let unfinished = dir.join(UNFINISHED);
        if unfinished.exists() && !Self::exists(&dir) {
            clear(&dir).map_err(io(&dir))?;
        }
        if !is_vacant(&dir).map_err(io(&dir))? {
            return Err(LocalError::NotEmpty { dir });
        }
        crashsafe::create(&unfinished, crashsafe::PUBLIC, "").map_err(io(&unfinished))?;
        match Self::fill(&dir, spec, addresses) {
            Ok(layout) => {
                fs::remove_file(&unfinished).map_err(io(&unfinished))?;
                Ok(layout)
            }
            Err(error) => {
                // If the cleanup fails, the next attempt repeats it.
                let _ = clear(&dir);
                Err(error)
            }
        }
    }

    fn fill(dir: &Path, spec: &LocalSpec, addresses: &[SocketAddr]) -> Result<Self, LocalError> {
        let io = |path: &Path| {
            let path = path.to_owned();
            move |source| LocalError::Io { path, source }
        };
        let metas = (1..=u64::from(spec.metas)).map(Member::Meta);
        let data = (FIRST_DATA_NODE..FIRST_DATA_NODE + u64::from(spec.data_nodes)).map(Member::Data);
        let members: Vec<_> = metas.chain(data).zip(addresses.iter().copied()).collect();
        let layout = Self { dir: dir.to_owned(), members };
        let root = Root::generate()?;
        root.write(&dir.join("root.key"))?;
        let mut plan =
            BootstrapPlan { cluster: root.cluster, root: root.public(), shards: spec.raft.shards, metas: Vec::new() };
        for ((member, address), serial) in layout.members().zip(1..) {
            let folder = layout.member_dir(member);
            fs::create_dir(&folder).map_err(io(&folder))?;
            let role = match member {
                Member::Meta(_) => Role::Meta,
                Member::Data(_) => Role::DataNode,
            };
            let identity = root.certify(CertificateSerial(serial), member.node(), role)?;
            identity.write(&folder.join("node.key"))?;
            if let Member::Meta(node) = member {
                let certificate = identity.certificate;
                plan.metas.push(PlannedMeta { node, address: address.to_string(), certificate });
            }
            let path = folder.join("config.toml");
            crashsafe::replace(&path, crashsafe::PUBLIC, layout.config(member, address, spec)).map_err(io(&path))?;
        }
        plan.write(&layout.plan_file())?;
        let metas = plan.metas.iter().map(|meta| meta.address.clone()).collect();
        let cluster = Cluster::new(plan.cluster, plan.root, metas)?;
        let cluster = if spec.plaintext { cluster.without_tls() } else { cluster.with_credentials(CLIENT_CREDENTIALS) };
        let path = layout.cluster_file();
        crashsafe::replace(&path, crashsafe::PUBLIC, cluster.to_toml()).map_err(io(&path))?;
        layout.renew_credentials()?;
        // Write `local.toml` last: it marks the folder as complete.
        layout.write()?;
        Ok(layout)
    }

    /// Creates the folder, key and certificate of another meta node. Does not add the node to the cluster's membership.
    pub(super) fn add_meta(&mut self, address: SocketAddr, spec: &LocalSpec) -> Result<Member, LocalError> {
        let last = self.members.iter().filter_map(|(member, _)| match member {
            Member::Meta(node) => Some(*node),
            Member::Data(_) => None,
        });
        let member = Member::Meta(1 + last.max().unwrap_or(0));
        let root = Root::read(&self.dir.join("root.key"))?;
        let folder = self.member_dir(member);
        fs::create_dir(&folder).map_err(|source| LocalError::Io { path: folder.clone(), source })?;
        let serial = CertificateSerial(LATER_SERIALS + member.node().0);
        root.certify(serial, member.node(), Role::Meta)?.write(&folder.join("node.key"))?;
        let path = folder.join("config.toml");
        let config = self.config(member, address, spec);
        crashsafe::replace(&path, crashsafe::PUBLIC, config).map_err(|source| LocalError::Io { path, source })?;
        self.members.push((member, address));
        self.renew_credentials()?;
        self.write()?;
        Ok(member)
    }

    /// Reissues all TLS credentials, unless TLS is off. Also upgrades a folder that predates TLS support.
    pub(super) fn renew_credentials(&self) -> Result<(), LocalError> {
        let file = self.cluster_file();
        let cluster = Cluster::from_file(&file)?;
        if cluster.tls == Tls::Off {
            return Ok(());
        }
        if cluster.tls == Tls::Unset {
            let named = cluster.clone().with_credentials(CLIENT_CREDENTIALS).to_toml();
            crashsafe::replace(&file, crashsafe::PUBLIC, named)
                .map_err(|source| LocalError::Io { path: file, source })?;
        }
        let root = Root::read(&self.dir.join("root.key"))?;
        let validity = Validity::lasting(SystemClock.wall_ms(), VALID_FOR);
        let hosts = ["localhost".to_owned(), "127.0.0.1".to_owned()];
        let named = |error: quarry_trust::identity::IdentityError| IdentityError::Certificate(error.to_string());
        for (member, _) in self.members() {
            let role = match member {
                Member::Meta(_) => Role::Meta,
                Member::Data(_) => Role::DataNode,
            };
            let identity = Identity::node(root.cluster, role, member.node()).map_err(named)?;
            credentials::write(&self.member_dir(member).join(NODE_CREDENTIALS), &root, &identity, &hosts, validity)?;
        }
        let everything = [Role::Writer, Role::Reader, Role::Admin];
        let identity = Identity::client(root.cluster, &everything, DEVELOPER).map_err(named)?;
        Ok(credentials::write(&self.dir.join(CLIENT_CREDENTIALS), &root, &identity, &[], validity)?)
    }

    /// Points each member at this folder's cluster file. An absolute path in a configuration is stale once the folder
    /// has been moved or copied.
    pub(super) fn repair_cluster_paths(&self) -> Result<(), LocalError> {
        for (member, _) in self.members() {
            let folder = self.member_dir(member);
            let path = folder.join("config.toml");
            let io = |source| LocalError::Io { path: path.clone(), source };
            let text = fs::read_to_string(&path).map_err(io)?;
            // The member reports a malformed configuration itself, with the line number.
            let Ok(PartialConfig { node }) = toml::from_str(&text) else { continue };
            let named = node.cluster.as_ref();
            if named == Path::new(CLUSTER_OF_MEMBER) || !self.replaces(&folder.join(named)) {
                continue;
            }
            let mut text = text;
            text.replace_range(node.cluster.span(), &format!("{CLUSTER_OF_MEMBER:?}"));
            crashsafe::replace(&path, crashsafe::PUBLIC, text).map_err(io)?;
        }
        Ok(())
    }

    /// Whether this folder's cluster file should replace `named`: it is the same file, is missing, or belongs to
    /// another local cluster. Any other path is an operator's choice and stays.
    fn replaces(&self, named: &Path) -> bool {
        let Ok(named) = fs::canonicalize(named) else { return true };
        fs::canonicalize(self.cluster_file()).is_ok_and(|own| own == named)
            || named.parent().is_some_and(|folder| folder != self.dir && Self::exists(folder))
    }

    /// Sets `section.key` in a member's configuration file. A value that is not valid TOML is taken as a string.
    pub(super) fn configure(&self, member: Member, key: &str, value: &str) -> Result<(), LocalError> {
        let path = self.member_dir(member).join("config.toml");
        let io = |source| LocalError::Io { path: path.clone(), source };
        let invalid = |why: String| LocalError::Layout { path: path.clone(), why };
        let no_section = || invalid(format!("expected SECTION.KEY, found {key:?}"));
        let before = fs::read_to_string(&path).map_err(io)?;
        let mut file: toml::Table = toml::from_str(&before).map_err(|why| invalid(why.to_string()))?;
        let (section, name) = key.split_once('.').ok_or_else(no_section)?;
        let section = file.entry(section).or_insert_with(|| toml::Table::new().into());
        let parsed = toml::from_str::<toml::Table>(&format!("value = {value}"));
        let value = parsed.ok().and_then(|mut it| it.remove("value")).unwrap_or_else(|| value.into());
        section.as_table_mut().ok_or_else(no_section)?.insert(name.to_owned(), value);
        crashsafe::replace(&path, crashsafe::PUBLIC, text(&file)).map_err(io)
    }

    /// Creates the root of `folder://` origins, and closes it to other users. Older builds left it out, or open.
    pub(super) fn make_origin_folder(&self) -> Result<(), LocalError> {
        let path = Self::origin_folder(&self.dir);
        let private = fs::Permissions::from_mode(0o700);
        let made = match path.symlink_metadata() {
            Ok(found) if found.is_dir() && found.mode() & 0o007 != 0 => fs::set_permissions(&path, private),
            // An operator's link stays, even while its disk is not mounted.
            Ok(_) => Ok(()),
            Err(_) => {
                let created = fs::DirBuilder::new().mode(private.mode()).create(&path);
                created.and_then(|()| fs::File::open(&self.dir)?.sync_all())
            }
        };
        made.map_err(|source| LocalError::Io { path, source })
    }

    pub(super) fn origin_folder(dir: &Path) -> PathBuf {
        dir.join(ORIGIN_FOLDER)
    }

    /// The configured sizes of each data node's regions, except for a node whose configuration is unreadable.
    pub(super) fn regions(&self) -> Vec<(Member, Vec<u64>)> {
        let data_nodes = self.members().filter(|(member, _)| matches!(member, Member::Data(_)));
        let sizes = |(member, _)| {
            let file = load::<DataNodeFile>(&self.member_dir(member).join("config.toml"), &Overrides::default());
            Some((member, file.ok()?.memory.region_bytes))
        };
        data_nodes.filter_map(sizes).collect()
    }

    /// Loads the client credentials, which have all roles.
    pub(super) fn trust(&self) -> Result<Trust, LocalError> {
        Ok(Cluster::from_file(self.cluster_file())?.trust()?)
    }

    fn config(&self, member: Member, listen: SocketAddr, spec: &LocalSpec) -> String {
        let node = NodeSection {
            cluster: CLUSTER_OF_MEMBER.into(),
            key: "node.key".into(),
            data_dir: "data".into(),
            listen,
            advertise: None,
        };
        let mode = if spec.plaintext { TlsMode::Off } else { TlsMode::Mutual };
        let tls = TlsSection { mode, credentials: None };
        match member {
            Member::Meta(_) => text(&MetaFile {
                version: CONFIG_VERSION,
                node,
                tls: tls.clone(),
                raft: spec.raft.clone(),
                membership: MetaMembershipSection { node_silence_ms: spec.node_silence_ms },
                eviction: spec.eviction.clone(),
                limits: spec.limits,
                admin: AdminSection::default(),
                repair: RepairSection::default(),
                objects: ObjectsSection::default(),
                metadata: MetadataSection::default(),
                reads: ReadsSection::default(),
                encryption: EncryptionSection::default(),
            }),
            Member::Data(_) => text(&DataNodeFile {
                version: CONFIG_VERSION,
                node,
                tls: tls.clone(),
                labels: spec.labels_of(member),
                memory: MemorySection { region_bytes: spec.region_bytes.clone(), populate: spec.populate },
                fabric: FabricSection { provider: spec.provider.clone(), ..FabricSection::default() },
                membership: DataMembershipSection { heartbeat_ms: spec.heartbeat_ms },
                limits: spec.limits,
                admin: AdminSection::default(),
                cache: CacheSection::default(),
                journal: JournalSection::default(),
                origin: OriginSection::default(),
                encryption: EncryptionSection::default(),
            }),
        }
    }

    fn write(&self) -> Result<(), LocalError> {
        let member = |(member, address): &(Member, SocketAddr)| LayoutMember {
            role: match member {
                Member::Meta(_) => "meta".to_owned(),
                Member::Data(_) => "data".to_owned(),
            },
            node: member.node().0,
            address: *address,
        };
        let file = LayoutFile { version: LAYOUT_VERSION, members: self.members.iter().map(member).collect() };
        let path = self.dir.join(LAYOUT_FILE);
        crashsafe::replace(&path, crashsafe::PUBLIC, text(&file)).map_err(|source| LocalError::Io { path, source })
    }

    pub(super) fn open(dir: &Path) -> Result<Self, LocalError> {
        let dir = fs::canonicalize(dir).map_err(|source| LocalError::Io { path: dir.to_owned(), source })?;
        let path = dir.join(LAYOUT_FILE);
        let invalid = |why: String| LocalError::Layout { path: path.clone(), why };
        let text = fs::read_to_string(&path).map_err(|source| LocalError::Io { path: path.clone(), source })?;
        let file: LayoutFile = toml::from_str(&text).map_err(|why| invalid(why.to_string()))?;
        if file.version != LAYOUT_VERSION {
            return Err(invalid(format!("version must be {LAYOUT_VERSION}, found {}", file.version)));
        }
        let mut members = Vec::new();
        for it in file.members {
            let member = match it.role.as_str() {
                "meta" => Member::Meta(it.node),
                "data" => Member::Data(it.node),
                role => return Err(invalid(format!("role must be meta or data, found {role}"))),
            };
            members.push((member, it.address));
        }
        Ok(Self { dir, members })
    }

    pub(super) fn members(&self) -> impl Iterator<Item = (Member, SocketAddr)> {
        self.members.iter().copied()
    }
    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }
    pub(super) fn member_dir(&self, member: Member) -> PathBuf {
        self.dir.join(member.to_string())
    }
    pub(super) fn cluster_file(&self) -> PathBuf {
        self.dir.join("cluster.toml")
    }
    fn plan_file(&self) -> PathBuf {
        self.dir.join("bootstrap.toml")
    }
    pub(super) fn plan(&self) -> Result<BootstrapPlan, LocalError> {
        Ok(BootstrapPlan::read(&self.plan_file())?)
    }
}

fn text(file: &impl Serialize) -> String {
    toml::to_string(file).expect("configuration types always serialize to TOML")
}

#[cfg(test)]
mod tests {
    use super::*;

    use quarry_keys::identity::Identity as Signer;

    fn made(dir: &Path) -> (Layout, LocalSpec) {
        let spec = LocalSpec { region_bytes: vec![1 << 20, 2 << 20], ..LocalSpec::new("quarry".into()) };
        let addresses: Vec<SocketAddr> = (1..=5).map(|port| SocketAddr::from(([127, 0, 0, 1], port))).collect();
        (Layout::create(dir, &spec, &addresses).unwrap(), spec)
    }

    #[test]
    fn a_reopened_folder_is_consistent() {
        let dir = tempfile::tempdir().unwrap();
        let (layout, spec) = made(dir.path());
        let opened = Layout::open(dir.path()).unwrap();
        assert_eq!(opened.members, layout.members);
        let plan = opened.plan().unwrap();
        let cluster = Cluster::from_file(opened.cluster_file()).unwrap();
        assert_eq!((cluster.uuid, cluster.root), (plan.cluster, plan.root));
        assert_eq!(cluster.metas, ["127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:3"]);
        let mut serials = std::collections::BTreeSet::new();
        for (member, address) in opened.members() {
            let config = opened.member_dir(member).join("config.toml");
            let (mut node, role) = match member {
                Member::Meta(_) => (load::<MetaFile>(&config, &Overrides::default()).unwrap().node, Role::Meta),
                Member::Data(_) => {
                    let file = load::<DataNodeFile>(&config, &Overrides::default()).unwrap();
                    assert_eq!(file.memory.region_bytes, spec.region_bytes);
                    (file.node, Role::DataNode)
                }
            };
            assert_eq!(node.listen, address);
            let identity = Signer::read(&std::mem::take(&mut node.key), role, cluster.uuid, cluster.root).unwrap();
            assert_eq!(identity.node(), member.node());
            assert!(serials.insert(identity.certificate.statement.serial));
        }
    }

    #[test]
    fn a_configuration_has_the_newer_sections_only_once_they_are_set() {
        let dir = tempfile::tempdir().unwrap();
        let (layout, _) = made(dir.path());
        let read = |member| fs::read_to_string(layout.member_dir(member).join("config.toml")).unwrap();
        assert!(!read(Member::Meta(1)).contains("repair") && !read(Member::Data(101)).contains("journal"));
        layout.configure(Member::Meta(1), "repair.cache", "false").unwrap();
        layout.configure(Member::Data(101), "journal.size", "8MiB").unwrap();
        assert!(read(Member::Meta(1)).contains("[repair]\ncache = false"));
        assert!(read(Member::Data(101)).contains("[journal]\nsize = \"8MiB\""));
    }

    /// The cluster file of each member.
    fn cluster_files(layout: &Layout) -> Vec<PathBuf> {
        let config = |member| layout.member_dir(member).join("config.toml");
        let read = |(member, _): (Member, SocketAddr)| match member {
            Member::Meta(_) => load::<MetaFile>(&config(member), &Overrides::default()).unwrap().node.cluster,
            Member::Data(_) => load::<DataNodeFile>(&config(member), &Overrides::default()).unwrap().node.cluster,
        };
        layout.members().map(|it| fs::canonicalize(read(it)).unwrap()).collect()
    }

    #[test]
    fn a_moved_folder_works_even_with_old_absolute_paths() {
        let dir = fs::canonicalize(tempfile::tempdir().unwrap().keep()).unwrap();
        let (old, new) = (dir.join("old"), dir.join("new \"one\""));
        let (layout, _) = made(&old);
        fs::rename(&old, &new).unwrap();
        let moved = Layout::open(&new).unwrap();
        assert_eq!(cluster_files(&moved), vec![new.join("cluster.toml"); 5]);

        // Absolute paths as version 0.1.0 wrote them, with an operator's comment.
        let absolute = format!("cluster = {:?}", old.join("cluster.toml"));
        let config = |member| moved.member_dir(member).join("config.toml");
        for (member, _) in layout.members() {
            let text = fs::read_to_string(config(member)).unwrap();
            let text = text.replace("cluster = \"../cluster.toml\"", &(absolute.clone() + " # ours"));
            assert!(text.contains(&absolute), "{text}");
            fs::write(config(member), text).unwrap();
        }
        moved.repair_cluster_paths().unwrap();
        assert_eq!(cluster_files(&moved), vec![new.join("cluster.toml"); 5]);
        assert!(
            fs::read_to_string(config(Member::Meta(1))).unwrap().contains("cluster = \"../cluster.toml\" # ours\n")
        );

        // Paths to another cluster at the old location, and to this folder itself.
        made(&old);
        for named in [&old, &new] {
            let text = fs::read_to_string(config(Member::Data(101))).unwrap();
            let named = format!("cluster = {:?}", named.join("cluster.toml"));
            fs::write(config(Member::Data(101)), text.replace("cluster = \"../cluster.toml\"", &named)).unwrap();
            moved.repair_cluster_paths().unwrap();
            assert_eq!(cluster_files(&moved), vec![new.join("cluster.toml"); 5]);
        }

        // A file that an operator chose stays.
        let chosen = dir.join("chosen.toml");
        fs::copy(moved.cluster_file(), &chosen).unwrap();
        let text = fs::read_to_string(config(Member::Meta(2))).unwrap();
        fs::write(config(Member::Meta(2)), text.replace("\"../cluster.toml\"", &format!("{chosen:?}"))).unwrap();
        moved.repair_cluster_paths().unwrap();
        assert_eq!(cluster_files(&moved)[1], chosen);
        fs::remove_dir_all(dir).unwrap();
    }

    #[test]
    fn an_interrupted_creation_is_retried_and_keeps_unrelated_files() {
        let dir = tempfile::tempdir().unwrap();
        let made_before = |name: &str| fs::write(dir.path().join(name), "").unwrap();
        fs::create_dir(dir.path().join("meta-1")).unwrap();
        ["unfinished", "root.key", "root.key.new-7", "meta-1/node.key"].into_iter().for_each(made_before);
        let (layout, _) = made(dir.path());
        assert!(!dir.path().join("unfinished").exists() && !dir.path().join("root.key.new-7").exists());
        drop(layout);

        fs::remove_file(dir.path().join(LAYOUT_FILE)).unwrap();
        ["unfinished", "notes", "data-sets", "data-2026", "root.key.old"].into_iter().for_each(made_before);
        let refused = Layout::create(dir.path(), &LocalSpec::new("quarry".into()), &[]);
        assert!(matches!(refused, Err(LocalError::NotEmpty { .. })));
        assert!(["notes", "data-sets", "data-2026", "root.key.old"].iter().all(|it| dir.path().join(it).exists()));
    }

    #[test]
    fn a_new_mount_point_takes_a_cluster() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("lost+found")).unwrap();
        made(dir.path());
    }

    #[test]
    fn a_folder_in_use_is_not_written_into() {
        let dir = tempfile::tempdir().unwrap();
        made(dir.path());
        let spec = LocalSpec::new("quarry".into());
        assert!(matches!(Layout::create(dir.path(), &spec, &[]), Err(LocalError::NotEmpty { .. })));
    }

    #[test]
    fn a_folder_of_a_later_version_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        made(dir.path());
        let path = dir.path().join(LAYOUT_FILE);
        let text = fs::read_to_string(&path).unwrap().replace("version = 1", "version = 2");
        fs::write(&path, text).unwrap();
        assert!(matches!(Layout::open(dir.path()), Err(LocalError::Layout { why, .. }) if why.contains("found 2")));
    }
}
