//! Limits that all processes must agree on. Relations between them are checked at compile time.

use std::time::Duration;

/// Longest key, in bytes. The shortest is 1.
pub const KEY_BYTES_MAX: usize = 512;
/// Slot sizes and frame header lengths are multiples of this.
pub const FRAME_ALIGN: usize = 64;
/// The unit in which the directory lends memory, for regions of at least [`REGION_BYTES_FULL`].
pub const EXTENT_BYTES: u64 = 64 << 20;
/// Regions of at least this size are divided into extents of [`EXTENT_BYTES`].
pub const REGION_BYTES_FULL: u64 = 1 << 30;
/// Smaller regions are divided into this many extents.
pub const EXTENTS_PER_SMALL_REGION: u64 = 16;
/// Largest region, in bytes.
pub const REGION_BYTES_MAX: u64 = 16 << 30;
/// Smallest region, in bytes: each of its extents must hold a slot with the longest key.
pub const REGION_BYTES_MIN: u64 = 1 << 20;
/// Maximum copies of a value.
pub const COPIES_MAX: usize = 3;
/// Maximum slots per slab.
pub const SLOTS_PER_SLAB_MAX: u32 = 4096;
/// Maximum entries per commit batch, of which each commits one slot. Each holder signs a batch once.
pub const COMMIT_ENTRIES_MAX: usize = 4096;
/// Maximum publishes batched into one call.
pub const PUBLISHES_TOGETHER_MAX: usize = 64;
/// Maximum batches of attestations that one call signs anew with a node's new key. They must fit in one command.
pub const RESIGNED_PER_CALL_MAX: usize = 200;
/// Size budget of one page report, which must fit in one command. A page costs [`PAGE_BYTES`] plus its key.
pub const REPORT_BYTES_MAX: usize = COMMAND_BYTES_MAX - 1024;
/// Upper bound of a page's encoded size in a command, excluding its key.
pub const PAGE_BYTES: usize = 80;
/// Maximum orphans decided per call. They must fit in one command.
pub const ORPHANS_PER_CALL_MAX: usize = 48;
/// Longest hold of a durable value.
pub const HOLD_MAX: Duration = Duration::from_secs(30 * 24 * 3600);
/// Maximum keys per resolve, delete or exists call.
pub const KEYS_PER_CALL_MAX: usize = 4096;
/// Largest Raft command, in bytes. sled would store larger values outside its synced file.
pub const COMMAND_BYTES_MAX: usize = 32 << 10;
/// Largest gRPC message that any server accepts, in bytes.
pub const MESSAGE_BYTES_MAX: usize = 4 << 20;
/// The longest range of a region that a data node serves in one call.
pub const SERVED_BYTES_MAX: u64 = 3 << 20;
// The range travels in one message.
const _: () = assert!(SERVED_BYTES_MAX < MESSAGE_BYTES_MAX as u64);
/// A page or range of up to this size is streamed: a read by RDMA would cost another round trip.
pub const STREAMED_BYTES_MAX: u64 = 64 << 10;
/// Maximum slow client hosts that a heartbeat or a status names.
pub const SLOW_HOSTS_MAX: usize = 16;
/// Maximum lifetime of a grant. Grants cannot be renewed.
pub const GRANT_TTL_MAX: Duration = Duration::from_secs(30);
/// A lane accepts new slabs for this long.
pub const LANE_OPEN_TO_NEW: Duration = Duration::from_secs(5);
/// A lane is closed at this age even if a claim on it seems open.
pub const LANE_LIFE_MAX: Duration = Duration::from_secs(40);
/// Maximum dedicated lanes per data node. Further writers share lanes.
pub const LANES_MAX: usize = 256;
/// The most values that one shard keeps in the disk tier. Beyond it, the oldest are forgotten.
pub const DISK_VALUES_MAX: usize = 1 << 22;
/// The keys that mark a group of blocks as cleared begin with this.
pub const GROUP_MARKER_PREFIX: &str = "kv1/cleared/";
/// The most rails of a data node: two for each of eight cards, and one for TCP, with room to spare.
pub const RAILS_MAX: usize = 32;
/// How long freed memory stays unused after its last possible lease has expired.
pub const QUARANTINE: Duration = Duration::from_secs(2);
/// How long outcomes are retained, in log time, after their grant closes. A request is refused as *stale* if its ID is
/// so old that its outcome may be forgotten. Clients rely on this value to conclude that such a request was never
/// executed, so a longer retention needs a new protocol version.
pub const OUTCOME_KEPT: Duration = Duration::from_secs(120);
/// The shard leader keeps the lease horizon about this far ahead of log time.
pub const HORIZON_AHEAD: Duration = Duration::from_secs(10);
/// Longest lease that a resolve gives.
pub const LEASE_MAX: Duration = Duration::from_secs(5);
/// Longest time that a pin lasts without being renewed.
pub const PIN_MAX: Duration = Duration::from_secs(600);
/// Maximum keys per pin.
pub const KEYS_PER_PIN_MAX: usize = 512;
/// Maximum total key bytes per pin. A pin must fit in one Raft command.
pub const PIN_KEY_BYTES_MAX: usize = COMMAND_BYTES_MAX / 2;
/// Maximum pins per client in one shard.
pub const PINS_PER_OWNER_MAX: usize = 1 << 14;
/// Maximum pins per shard.
pub const PINS_PER_SHARD_MAX: usize = 1 << 18;
/// [`PINS_PER_OWNER_MAX`] before state version 10.
pub const OLD_PINS_PER_OWNER_MAX: usize = 128;
/// [`PINS_PER_SHARD_MAX`] before state version 10.
pub const OLD_PINS_PER_SHARD_MAX: usize = 2048;
/// Maximum values under the pins of a shard, each counted once per pin. One costs a meta node 16 bytes.
pub const PINNED_SLOTS_MAX: u64 = 1 << 24;
/// Lookups pin no further slab once slabs with pins take this share of the data nodes' memory.
pub const LOOKUP_MEMORY_PERCENT: u64 = 75;
/// Maximum pins that one call renews, and that it releases. They must fit in one command.
pub const PINS_PER_CALL_MAX: usize = 512;
/// A leader rejects versions that are further ahead of its wall clock than this.
pub const VERSION_AHEAD_MAX: Duration = Duration::from_secs(600);
/// Maximum failed paths in one report of a client or data node.
pub const PATHS_PER_REPORT_MAX: usize = 256;
/// How often a client repeats its report of failed paths.
pub const PATH_REPORT_PERIOD: Duration = Duration::from_secs(5);
/// Certificates that expire within this time get a warning. The alert `QuarryCertificateExpires` uses the same span.
pub const EXPIRY_WARNING: Duration = Duration::from_secs(14 * 24 * 60 * 60);
/// How often a client repeats a report that only says that its certificate expires soon.
pub const EXPIRY_REPORT_PERIOD: Duration = Duration::from_secs(60);
/// Longest fabric address, in bytes.
pub const FABRIC_ADDRESS_BYTES_MAX: usize = 64;
/// Longest name of a libfabric provider, in bytes.
pub const PROVIDER_NAME_BYTES_MAX: usize = 16;
/// Longest label of a data node, in bytes.
pub const LABEL_BYTES_MAX: usize = 64;
/// Longest namespace name, in bytes.
pub const NAMESPACE_NAME_BYTES_MAX: usize = 64;
/// Maximum length of a head's name, which is that of its model.
pub const HEAD_NAME_BYTES_MAX: usize = 128;
/// Maximum content of a head. Leaders of release 0.5.0 take 2,048 bytes, so a larger one needs a write format.
pub const HEAD_BYTES_MAX: usize = 8192;
/// From this write format on, only a client that knows a head's format may remove it. Such a head may have tags.
pub const WRITE_FORMAT_GUARDS_REMOVAL: u32 = 2;
/// Maximum heads of one namespace.
pub const HEADS_PER_NAMESPACE_MAX: usize = 1024;
/// Maximum holds and servers of all heads of one namespace.
pub const READERS_PER_NAMESPACE_MAX: usize = 12_000;
/// Maximum length of the name under which a server reports.
pub const SERVER_NAME_BYTES_MAX: usize = 100;
/// Maximum length of the error that a server reports, together with the name of the version that it follows.
pub const READER_ERROR_BYTES_MAX: usize = 200;
/// How long the directory's leader remembers a reader of a head that does not renew its entry.
pub const READER_TTL: Duration = Duration::from_secs(15);
// One reply lists all readers of a head. An entry has at most 44 further bytes.
const _: () =
    assert!(READERS_PER_NAMESPACE_MAX * (SERVER_NAME_BYTES_MAX + READER_ERROR_BYTES_MAX + 44) < MESSAGE_BYTES_MAX);
/// The oldest protocol version that this build supports. Release 0.5.0 is the first with version 2.
pub const PROTOCOL_MIN: u32 = 2;
/// The newest protocol version that this build supports.
pub const PROTOCOL_MAX: u32 = 2;

// A lane must outlive the longest grant armed on it, or a healthy writer would be cut off.
const _: () = assert!(LANE_LIFE_MAX.as_secs() >= LANE_OPEN_TO_NEW.as_secs() + GRANT_TTL_MAX.as_secs());
// An outcome must outlive its grant, or a commit retried within the TTL could be refused as unknown.
const _: () = assert!(OUTCOME_KEPT.as_secs() > GRANT_TTL_MAX.as_secs());
// A leader must be able to give the longest lease when half of the horizon has elapsed.
const _: () = assert!(HORIZON_AHEAD.as_secs() >= 2 * LEASE_MAX.as_secs());
// A pin's length-prefixed keys must fit in one command together with its other fields.
const _: () =
    assert!(PIN_KEY_BYTES_MAX + KEYS_PER_PIN_MAX * 4 + 256 <= COMMAND_BYTES_MAX && PIN_KEY_BYTES_MAX >= KEY_BYTES_MAX);
// One client must not be able to exhaust a shard's pins.
const _: () = assert!(PINS_PER_OWNER_MAX < PINS_PER_SHARD_MAX);
// Lookups take half of the pinned slots, and the rest must admit every pin of a replayed entry.
const _: () = assert!((OLD_PINS_PER_SHARD_MAX * KEYS_PER_PIN_MAX) as u64 <= PINNED_SLOTS_MAX / 2);
// The smallest extent must hold the longest header and some payload.
const _: () =
    assert!(REGION_BYTES_MIN / EXTENTS_PER_SMALL_REGION >= 2 * (KEY_BYTES_MAX as u64 + 2 * FRAME_ALIGN as u64));
const _: () = assert!(REGION_BYTES_MAX.is_multiple_of(EXTENT_BYTES));

/// Size of an extent of a region of `region_bytes`.
#[must_use]
pub const fn extent_bytes(region_bytes: u64) -> u64 {
    if region_bytes >= REGION_BYTES_FULL { EXTENT_BYTES } else { region_bytes / EXTENTS_PER_SMALL_REGION }
}
