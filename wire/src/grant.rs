//! Grants: a writer's time-limited right to fill one slab on each holder.
//!
//! ```text
//! body   = shard (4) ‖ sequence: generation (4), number (8) ‖ signing meta node (8) ‖ purpose (1) ‖ writer (16)
//!        ‖ namespace (4) ‖ class (1) ‖ least copies (1) ‖ slot size (4) ‖ slots (4) ‖ TTL in ms (4)
//!        ‖ holders (1) ‖ 3 × holder, unused ones zero
//! holder = node (8) ‖ region index (4) ‖ incarnation: generation (4), number (8) ‖ extent (4)
//!        ‖ lend number: generation (4), number (8) ‖ base offset (8)
//! ```
//! Slot `i` is at `base + i * slot_size` on every holder. The data node enforces fencing: it arms a grant only if its
//! token exceeds every token previously seen for that range (*Fenced writers*).

use crate::{
    canonical::{DecodeError, Reader, Writer},
    ids::{
        ExtentIndex, Generation, GrantId, Incarnation, LendNumber, NamespaceId, NodeId, Ordinal, RegionId, RegionIndex,
        ShardId, SlotIndex, Token, WriterId,
    },
    limits::{COPIES_MAX, FRAME_ALIGN, GRANT_TTL_MAX, SLOTS_PER_SLAB_MAX},
    signed::{Statement, StatementKind},
    units::{Offset, SlotCount, SlotSize, millis},
};
use serde::{Deserialize, Serialize};
use std::{ops::Range, time::Duration};

/// Whether values may be evicted.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub enum Class {
    /// May be evicted, and is held in memory only.
    Cache,
    /// Journaled before it is acknowledged. Eviction removes only its copies in memory.
    Durable,
}

impl Class {
    /// The wire encoding.
    #[must_use]
    pub const fn code(self) -> u8 {
        match self {
            Self::Cache => 1,
            Self::Durable => 2,
        }
    }
    /// Decodes a class, or returns `None` for an unknown code.
    #[must_use]
    pub const fn from_code(code: u8) -> Option<Self> {
        match code {
            1 => Some(Self::Cache),
            2 => Some(Self::Durable),
            _ => None,
        }
    }
}

/// Why a slab is granted.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
pub enum Purpose {
    /// A client writes.
    #[default]
    Write,
    /// A data node moves a copy within its own memory.
    Move,
    /// A data node loads a copy from its journal.
    Load,
    /// A data node restores a copy from another holder.
    Repair,
}

impl Purpose {
    /// The wire encoding.
    #[must_use]
    pub const fn code(self) -> u8 {
        match self {
            Self::Write => 1,
            Self::Move => 2,
            Self::Load => 3,
            Self::Repair => 4,
        }
    }
    /// Decodes a purpose, or returns `None` for an unknown code.
    #[must_use]
    pub const fn from_code(code: u8) -> Option<Self> {
        match code {
            1 => Some(Self::Write),
            2 => Some(Self::Move),
            3 => Some(Self::Load),
            4 => Some(Self::Repair),
            _ => None,
        }
    }
}

/// The location of a grant's slab on one holder.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub struct GrantHolder {
    /// The region that contains the slab.
    pub region: RegionId,
    /// The grant is valid only in this incarnation of the region.
    pub incarnation: Incarnation,
    /// The extent that contains the slab.
    pub extent: ExtentIndex,
    /// The lend number under which the shard holds the extent.
    pub lend: LendNumber,
    /// The offset of slot 0.
    pub base: Offset,
}

/// The right to write a slab. The shard leader signs it after the grant command is applied.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Grant {
    /// The grant's id.
    pub id: GrantId,
    /// The meta node that signs.
    pub meta: NodeId,
    /// The reason for the grant.
    pub purpose: Purpose,
    /// The only writer that may use the grant.
    pub writer: WriterId,
    /// Namespace that the slab is for.
    pub namespace: NamespaceId,
    /// Class of that namespace: a durable grant makes its holders reserve journal space.
    pub class: Class,
    /// The minimum number of copies for a commit.
    pub least: u8,
    /// Bytes from one slot to the next.
    pub slot_size: SlotSize,
    /// Slots in the slab.
    pub slots: SlotCount,
    /// How long a claim made by Arm stays open, on the node's own clock.
    pub ttl: Duration,
    /// One to three holders, in the order in which they were chosen.
    pub holders: Vec<GrantHolder>,
}

impl Grant {
    /// The holder entry for `node`, if any.
    #[must_use]
    pub fn holder(&self, node: NodeId) -> Option<&GrantHolder> {
        self.holders.iter().find(|holder| holder.region.node == node)
    }
    /// The grant's token at `holder`.
    #[must_use]
    pub const fn token(&self, holder: &GrantHolder) -> Token {
        Token { lend: holder.lend, sequence: self.id.sequence.number }
    }
    /// The offset of `slot` at `holder`, or `None` if the slot is out of range.
    #[must_use]
    pub fn offset(&self, holder: &GrantHolder, slot: SlotIndex) -> Option<Offset> {
        if slot.0 >= self.slots.0 {
            return None;
        }
        Some(Offset(holder.base.0 + u64::from(slot.0) * u64::from(self.slot_size.0)))
    }
    /// The slab's size in bytes.
    #[must_use]
    pub fn slab_bytes(&self) -> u64 {
        u64::from(self.slots.0) * u64::from(self.slot_size.0)
    }
    /// The span of the slab at `holder`, in region offsets.
    #[must_use]
    pub fn span(&self, holder: &GrantHolder) -> Range<u64> {
        holder.base.0..holder.base.0 + self.slab_bytes()
    }
}

impl Statement for Grant {
    const KIND: StatementKind = StatementKind::Grant;
    const NAME: &'static str = "grant";
    fn signer(&self) -> Option<NodeId> {
        Some(self.meta)
    }
    fn write(&self, out: &mut Writer) {
        out.u32(self.id.shard.0);
        out.u32(self.id.sequence.generation.0);
        out.u64(self.id.sequence.number);
        out.u64(self.meta.0);
        out.u8(self.purpose.code());
        out.bytes(&self.writer.0);
        out.u32(self.namespace.0);
        out.u8(self.class.code());
        out.u8(self.least);
        out.u32(self.slot_size.0);
        out.u32(self.slots.0);
        out.u32(u32::try_from(millis(self.ttl)).expect("GRANT_TTL_MAX fits in a u32"));
        out.u8(u8::try_from(self.holders.len()).expect("COPIES_MAX fits in a u8"));
        let unused = GrantHolder::default();
        for index in 0..COPIES_MAX {
            let holder = self.holders.get(index).unwrap_or(&unused);
            out.u64(holder.region.node.0);
            out.u32(holder.region.index.0);
            out.u32(holder.incarnation.0.generation.0);
            out.u64(holder.incarnation.0.number);
            out.u32(holder.extent.0);
            out.u32(holder.lend.0.generation.0);
            out.u64(holder.lend.0.number);
            out.u64(holder.base.0);
        }
    }
    fn read(from: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let id = GrantId {
            shard: ShardId(from.u32()?),
            sequence: Ordinal { generation: Generation(from.u32()?), number: from.u64()? },
        };
        let meta = NodeId(from.u64()?);
        let code = from.u8()?;
        let purpose = Purpose::from_code(code).ok_or_else(|| from.field("purpose", u64::from(code)))?;
        let writer = WriterId(from.array()?);
        let namespace = NamespaceId(from.u32()?);
        let code = from.u8()?;
        let class = Class::from_code(code).ok_or_else(|| from.field("class", u64::from(code)))?;
        let least = from.u8()?;
        if usize::from(least) > COPIES_MAX {
            return Err(from.field("least copies", u64::from(least)));
        }
        let slot_size = SlotSize(from.u32()?);
        if slot_size.0 == 0 || !(slot_size.0 as usize).is_multiple_of(FRAME_ALIGN) {
            return Err(from.field("slot size", u64::from(slot_size.0)));
        }
        let slots = SlotCount(from.u32()?);
        if slots.0 == 0 || slots.0 > SLOTS_PER_SLAB_MAX {
            return Err(from.field("slots", u64::from(slots.0)));
        }
        let ttl = Duration::from_millis(u64::from(from.u32()?));
        if ttl > GRANT_TTL_MAX {
            return Err(from.field("TTL", millis(ttl)));
        }
        let count = usize::from(from.u8()?);
        if count == 0 || count > COPIES_MAX {
            return Err(from.field("holders", count as u64));
        }
        let mut holders = Vec::with_capacity(count);
        for index in 0..COPIES_MAX {
            let holder = GrantHolder {
                region: RegionId { node: NodeId(from.u64()?), index: RegionIndex(from.u32()?) },
                incarnation: Incarnation::new(Generation(from.u32()?), from.u64()?),
                extent: ExtentIndex(from.u32()?),
                lend: LendNumber::new(Generation(from.u32()?), from.u64()?),
                base: Offset(from.u64()?),
            };
            let slab = u64::from(slots.0) * u64::from(slot_size.0);
            if holder.base.0.checked_add(slab).is_none() {
                return Err(from.field("base offset", holder.base.0));
            }
            if index < count {
                holders.push(holder);
            } else if holder != GrantHolder::default() {
                return Err(from.field("unused holder", holder.region.node.0));
            }
        }
        Ok(Self { id, meta, purpose, writer, namespace, class, least, slot_size, slots, ttl, holders })
    }
}
