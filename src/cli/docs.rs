//! Output generated from the command-line definitions: completion scripts and man pages.

use std::path::PathBuf;

use anyhow::Context;
use clap_complete::Shell;

use super::{invoked_command, print};

const HELP_COMPLETION: &str = "\
Examples:
  source <(pontoon completion bash)
  pontoon completion zsh > \"${fpath[1]}/_pontoon\"
  pontoon completion fish > ~/.config/fish/completions/pontoon.fish";

const HELP_MAN: &str = "\
Examples:
  pontoon man | man -l -
  sudo pontoon man /usr/local/share/man/man1";

#[derive(clap::Subcommand)]
pub enum Command {
    /// Print a completion script for a shell
    #[command(after_help = HELP_COMPLETION)]
    Completion {
        /// Shell to generate the script for
        shell: Shell,
    },
    /// Print the man page, or write the man pages of all subcommands to a directory
    #[command(after_help = HELP_MAN)]
    Man {
        /// Output directory
        dir: Option<PathBuf>,
    },
}

pub fn run(command: Command) -> anyhow::Result<()> {
    match command {
        Command::Completion { shell } => {
            let mut root = invoked_command();
            let name = root.get_name().to_string();
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut root, name, &mut script);
            print(script)
        }
        Command::Man { dir: Some(dir) } => {
            std::fs::create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
            clap_mangen::generate_to(invoked_command(), &dir)
                .with_context(|| format!("cannot write to {}", dir.display()))
        }
        Command::Man { dir: None } => {
            let mut page = Vec::new();
            clap_mangen::Man::new(invoked_command()).render(&mut page)?;
            print(page)
        }
    }
}
