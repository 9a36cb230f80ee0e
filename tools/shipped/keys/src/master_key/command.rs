//! A command that prints master keys, such as the client of a key service.
//!
//! Its arguments and its standard error appear in no message, because both can hold a key in any encoding.

use super::printable;
use quarry_encryption::{MasterKeySource, MasterKeys};
use rustix::process::{Pid, Signal, kill_process_group};
use std::{fmt, io, process::Stdio, str::FromStr, thread, time::Duration};
use tokio::{
    io::AsyncReadExt as _,
    process::{Child, Command},
};
use zeroize::Zeroizing;

/// Enough for 700 keys with their comments.
const OUTPUT_BYTES_MAX: usize = 64 << 10;

/// A program and its arguments. It runs without a shell, with the environment of this process.
#[derive(Clone)]
pub struct MasterKeyCommand {
    words: Vec<String>,
    deadline: Duration,
}

impl MasterKeyCommand {
    /// After this time the command and its children are killed.
    pub const DEADLINE: Duration = Duration::from_secs(20);

    pub(super) const fn new(words: Vec<String>) -> Self {
        Self { words, deadline: Self::DEADLINE }
    }

    pub(super) fn words(&self) -> &[String] {
        &self.words
    }

    async fn output(&self) -> Result<Zeroizing<Vec<u8>>, String> {
        let (program, arguments) = self.words.split_first().ok_or("is empty")?;
        let mut command = Command::new(program);
        command.args(arguments).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).process_group(0);
        let mut child = command.spawn().map_err(|error| format!("cannot start: {error}"))?;
        let deadline = humantime::format_duration(self.deadline);
        let late = || Err(format!("did not end within {deadline}, or left a child that holds its output"));
        let output = tokio::time::timeout(self.deadline, collect(&mut child)).await.unwrap_or_else(|_| late());
        // The child has an ID only until it is reaped, so the ID cannot name another process.
        if let Some(group) = child.id().and_then(|id| Pid::from_raw(id.cast_signed())) {
            let _ = kill_process_group(group, Signal::KILL);
            let _ = tokio::time::timeout(Duration::from_secs(1), child.wait()).await;
        }
        output
    }
}

async fn collect(child: &mut Child) -> Result<Zeroizing<Vec<u8>>, String> {
    let failed = |error: io::Error| format!("cannot be read: {error}");
    // A buffer that grows would leave copies of the keys in freed memory.
    let mut output = Zeroizing::new(Vec::with_capacity(2 * OUTPUT_BYTES_MAX));
    let stdout = child.stdout.take().expect("standard output is piped");
    if stdout.take(OUTPUT_BYTES_MAX as u64 + 1).read_to_end(&mut output).await.map_err(failed)? > OUTPUT_BYTES_MAX {
        return Err(format!("printed more than {OUTPUT_BYTES_MAX} bytes"));
    }
    let status = child.wait().await.map_err(failed)?;
    if !status.success() {
        return Err(format!("failed with {status}; its messages could show a key, so run it by hand to see them"));
    }
    Ok(output)
}

impl MasterKeySource for MasterKeyCommand {
    fn read(&self) -> Result<MasterKeys, String> {
        // The caller may be a thread of a runtime, which cannot start another one.
        let run = || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.map_err(|error| format!("cannot start: {error}"))?.block_on(self.output())
        };
        let output = thread::scope(|scope| scope.spawn(run).join()).expect("running a command does not panic");
        let output = output.map_err(|why| format!("{self} {why}"))?;
        MasterKeys::parse(&output).map_err(|why| format!("the output of {self}: {why}"))
    }
}

/// Parses words that spaces separate, or a list as in a configuration file.
impl FromStr for MasterKeyCommand {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const EXPECTED: &str = r#"no shell runs the command: give plain words, or a list such as ["sh", "-c", "..."]"#;
        let words: Vec<String> = if text.trim_start().starts_with('[') {
            serde_json::from_str(text).map_err(|_| EXPECTED)?
        } else if text.contains(['"', '\'', '\\', '|', ';', '&', '<', '>', '$', '`']) {
            return Err(EXPECTED);
        } else {
            text.split_whitespace().map(str::to_owned).collect()
        };
        if words.is_empty() { Err("the command is empty") } else { Ok(Self::new(words)) }
    }
}

impl fmt::Display for MasterKeyCommand {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "the command {}", printable(self.words.first().map_or("", String::as_str)))
    }
}

impl fmt::Debug for MasterKeyCommand {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, formatter)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quarry_encryption::MasterKey;

    fn shell(script: &str) -> MasterKeyCommand {
        serde_json::to_string(&["sh", "-c", script]).unwrap().parse().unwrap()
    }

    #[tokio::test]
    async fn a_command_supplies_keys_also_inside_a_runtime() {
        let key = MasterKey::generate();
        let command: MasterKeyCommand = format!(" echo  {}", *key.to_hex()).parse().unwrap();
        assert_eq!(command.read().unwrap().current().id(), key.id());
        assert_eq!(format!("{command:?}"), "the command echo");
        for text in ["", "[]", "[cat]", "cat key | base64", "cat 'my key'"] {
            assert!(text.parse::<MasterKeyCommand>().is_err(), "{text}");
        }
    }

    #[test]
    fn a_failure_names_its_cause_and_never_a_key() {
        let key = MasterKey::generate().to_hex();
        let key = key.as_str();
        let hurried = |command| MasterKeyCommand { deadline: Duration::from_millis(100), ..command };
        for (command, cause) in [
            ("/no/such/program".parse().unwrap(), "/no/such/program cannot start"),
            (key.parse().unwrap(), "looks like a key"),
            (shell(&format!("echo {key}; echo {key} >&2; exit 3")), "exit status: 3"),
            (shell(&format!("echo key={key}")), "line 1 is not a key"),
            (shell("true"), "it has no key"),
            (shell(&format!("yes {key}")), "printed more than"),
            (hurried(shell(&format!("echo {key}; sleep 600 & exit 0"))), "did not end within 100ms"),
            (hurried(shell("exec >&-; sleep 600")), "did not end within 100ms"),
        ] {
            let error = command.read().unwrap_err();
            assert!(error.contains(cause) && !error.contains(&key[9..30]), "{error}");
        }
    }
}
