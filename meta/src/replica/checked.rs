//! The directory's commands that its leader checks against the state when it builds their entry.

use super::{hosted::Hosted, overlaps, proposer::AppliedCommand, revocations};
use quarry_meta_state::{
    Directory,
    directory::{DirectoryCommand, DirectoryOutcome, NamespaceCommand},
};
use quarry_proto::{refusal::Refusal, v1};
use tokio::time::Instant;

impl Hosted<Directory> {
    /// Proposes `command` if it passes [`plan`]. `deadline` must be at most the configured `call_deadline` away.
    pub(crate) async fn propose_checked(
        &self,
        command: DirectoryCommand,
        deadline: Instant,
    ) -> Result<AppliedCommand<DirectoryOutcome>, Refusal> {
        // The check sees the applied state, but an earlier command whose proposal timed out may still be in the log.
        // The tick waits for those before it, and this call expires before a proposal after the tick can time out.
        self.propose(DirectoryCommand::Tick, deadline).await?;
        self.plan(command, deadline).await
    }
}

/// Checks the commands of one log entry, each as the successor of the accepted ones. The caller has verified the
/// signatures of revocation lists.
pub(super) fn plan(directory: &Directory, commands: &[DirectoryCommand]) -> Vec<Result<DirectoryCommand, Refusal>> {
    let mut held = directory.revocations();
    let mut planned = Vec::new();
    let mut results = Vec::new();
    for command in commands {
        let checked = match command {
            DirectoryCommand::Revoke(list) => revocations::check_successor(held, &list.statement)
                .map(|()| held = Some(list))
                .map_err(|conflict| Refusal::Untrusted(v1::Untrusted { why: conflict.to_string() })),
            DirectoryCommand::CreateObjectNamespace { name, objects, .. }
            | DirectoryCommand::Namespace(NamespaceCommand::CreateOverwriting { name, objects, .. }) => {
                objects.origin.as_ref().map_or(Ok(()), |url| {
                    overlaps::check_new(directory, &planned, (name.as_str(), url))?;
                    planned.push((name.as_str(), url));
                    Ok(())
                })
            }
            _ => Ok(()),
        };
        results.push(checked.map(|()| command.clone()));
    }
    results
}
