//! The `completions` subcommand of `quarry` and `raft-admin`.

use crate::stdout;
use clap::{Args, Command};
use clap_complete::Shell;
use std::io;

/// The arguments of `completions`.
#[derive(Args, Debug)]
#[command(about = None, long_about = None)]
pub struct CompletionsArgs {
    /// The shell that will load the script.
    shell: Shell,
}

impl CompletionsArgs {
    /// Prints the script that completes the command line of `program`, which is called `name`.
    ///
    /// # Errors
    /// If standard output cannot be written.
    pub fn print(&self, name: &'static str, program: &Command) -> io::Result<()> {
        // The generators also offer hidden subcommands, which only Quarry's own processes call.
        let mut visible = Command::new(name)
            .version("")
            .args(program.get_arguments().filter(|it| !it.is_hide_set()))
            .subcommands(program.get_subcommands().filter(|it| !it.is_hide_set()));
        let mut script = Vec::new();
        // The generator for bash spells a hyphen in the program's name in two ways, and then finds no subcommand.
        let alias = if self.shell == Shell::Bash { name.replace('-', "_") } else { name.to_owned() };
        clap_complete::generate(self.shell, &mut visible, &alias, &mut script);
        let script = String::from_utf8_lossy(&script).replace(&format!(" {alias}\n"), &format!(" {name}\n"));
        stdout::bytes(script.as_bytes())
    }
}
