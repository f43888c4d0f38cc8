//! Runs container commands that were written for etcd's image.
//!
//! That image has no entry point, so its commands start with a program: `docker run IMAGE etcd --name n1`.
//! Pontoon's images have the entry point `pontoon`, which turns this into `pontoon etcd --name n1`. The
//! packaged images contain no shell, so the binary does the job of an entry point script.

use std::ffi::OsStr;
use std::io;
use std::os::unix::process::CommandExt;
use std::process::Command;

use pontoon_cli::terminal::program::Program;

/// If the first argument is one of etcd's programs, executes this binary again under that name. The process
/// keeps its ID, and therefore still receives the container's signals.
pub fn exec_named_program() -> io::Result<()> {
    let mut args = std::env::args_os().skip(1);
    let Some(program) = args.next().filter(|first| is_etcd_program(first)) else {
        return Ok(());
    };
    Err(Command::new(std::env::current_exe()?)
        .arg0(program)
        .args(args)
        .exec())
}

fn is_etcd_program(argument: &OsStr) -> bool {
    // An option can end like a path: `--cacert=/etc/etcd`.
    let is_option = argument.as_encoded_bytes().starts_with(b"-");
    !is_option && Program::at(argument).is_etcds()
}
