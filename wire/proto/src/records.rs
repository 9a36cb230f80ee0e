//! Region records in replies. A client that may read every namespace gets them signed. Any other client gets
//! *keyless* records, which say that a region exists and where, but not how to read it.

use crate::{convert::required, refusal::Refusal, v1};
use bytes::Bytes;
use quarry_wire::{
    ids::RegionEpoch,
    region::{FabricName, RegionRecord},
    signed::Signed,
};

/// Takes the encoded `signed` records away, and returns them without their keys.
#[must_use]
pub fn withhold_keys(signed: &mut Vec<Bytes>) -> Vec<v1::KeylessRecord> {
    signed.drain(..).filter_map(|bytes| Some((&statement(&bytes)?).into())).collect()
}

/// The valid records of a reply in either form. For display only: no signature is verified.
#[must_use]
pub fn unverified(signed: &[Bytes], keyless: &[v1::KeylessRecord]) -> Vec<RegionRecord> {
    let keyless = keyless.iter().filter_map(|record| RegionRecord::try_from(record).ok());
    signed.iter().filter_map(statement).chain(keyless).collect()
}

fn statement(signed: &Bytes) -> Option<RegionRecord> {
    Signed::<RegionRecord>::decode(signed).ok().map(|signed| signed.statement)
}

impl From<&RegionRecord> for v1::KeylessRecord {
    fn from(record: &RegionRecord) -> Self {
        Self {
            region: Some(record.region.into()),
            incarnation: Some(record.incarnation.into()),
            epoch: record.epoch.0,
            length: record.length,
            provider: record.provider.clone(),
            address: Bytes::copy_from_slice(record.address.as_bytes()),
        }
    }
}

/// The result has 0 as its base and its read key.
impl TryFrom<&v1::KeylessRecord> for RegionRecord {
    type Error = Refusal;
    fn try_from(record: &v1::KeylessRecord) -> Result<Self, Refusal> {
        let address = FabricName::new(&record.address);
        Ok(Self {
            region: required("region", record.region)?.into(),
            incarnation: required("incarnation", record.incarnation)?.into(),
            epoch: RegionEpoch(record.epoch),
            length: record.length,
            base: 0,
            read_key: 0,
            provider: record.provider.clone(),
            address: address.map_err(|error| Refusal::malformed("address", "a fabric address", error))?,
        })
    }
}
