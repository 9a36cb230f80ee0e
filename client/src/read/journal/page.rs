//! Streams one page from one holder's journal and verifies it.
//!
//! The holder must sign exactly the expected page (*Nothing unsigned*), and the payload must have the signed length and
//! CRC (*No wrong value*). No lease is needed, because a page never changes.

use crate::{
    error::CallError,
    read::check::{CopyError, check_payload},
    session::{
        control::{self, Control},
        retry::Fault,
    },
};
use quarry_proto::v1;
use quarry_wire::{
    attestation::{Attestation, AttestationBatch},
    ids::NodeId,
    page::Page,
};
use tokio::time::{Instant, timeout_at};
use tonic::Streaming;

/// One attempt to read `page` from `node`.
pub(crate) struct PageRead<'a> {
    pub(crate) control: &'a Control,
    pub(crate) node: NodeId,
    pub(crate) page: &'a Page,
    pub(crate) until: Instant,
}

impl PageRead<'_> {
    /// Fills `payload`, which has the page's length. After an error its contents are undefined.
    pub(crate) async fn fill(&self, payload: &mut [u8]) -> Result<(), CopyError> {
        let request = v1::ReadPageRequest { name: Some((&self.page.name).into()) };
        let send = |link, request| async move { control::journal(link).read_page(request).await };
        let stream = self.control.try_node_over(self.node, "ReadPage", request, self.until, send).await;
        let mut stream = stream.map_err(|fault| self.unreachable(&fault))?;
        let first = self.next(&mut stream).await?.ok_or_else(|| self.unreachable(&"the stream is empty"))?;
        if first.missing {
            return Err(CopyError::Missing { node: self.node });
        }
        self.check_signature(&first).await?;
        let mut part = Some(first);
        let mut filled = 0;
        while let Some(v1::PagePart { chunk, .. }) = part {
            let Some(target) = payload.get_mut(filled..filled + chunk.len()) else {
                return Err(self.corrupt(format!("the page is longer than the signed {} bytes", payload.len())));
            };
            target.copy_from_slice(&chunk);
            filled += chunk.len();
            part = self.next(&mut stream).await?;
        }
        let content = self.page.content;
        check_payload(&payload[..filled], content.payload_bytes, content.payload_crc).map_err(|what| self.corrupt(what))
    }

    async fn next(&self, stream: &mut Streaming<v1::PagePart>) -> Result<Option<v1::PagePart>, CopyError> {
        match timeout_at(self.until, stream.message()).await {
            Ok(part) => part.map_err(|status| self.unreachable(&Fault::of(&status))),
            Err(_) => Err(self.unreachable(&Fault::TimedOut)),
        }
    }

    async fn check_signature(&self, first: &v1::PagePart) -> Result<(), CopyError> {
        let signed = self.control.with_refreshed_view(self.until, |view| view.statement(&first.attested)).await;
        let signed: AttestationBatch = signed.map_err(|error| match error {
            CallError::Untrusted { why } => self.corrupt(why),
            other => self.unreachable(&other),
        })?;
        let leaf = first.incarnation.map(|it| Attestation::of_page(self.page, self.node, it.into()).leaf());
        if leaf.is_none_or(|leaf| signed != AttestationBatch::of(self.node, &[leaf])) {
            return Err(self.corrupt(format!("the holder did not attest to {}", self.page.name)));
        }
        Ok(())
    }

    fn unreachable(&self, last: &impl ToString) -> CopyError {
        CopyError::Unreachable { node: self.node, last: last.to_string() }
    }

    const fn corrupt(&self, what: String) -> CopyError {
        CopyError::Corrupt { node: self.node, what }
    }
}
