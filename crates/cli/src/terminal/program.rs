//! The name that the binary was invoked under. Under etcd's names, it behaves like etcd's programs.

use std::ffi::OsStr;
use std::path::Path;
use std::sync::LazyLock;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Program {
    Pontoon,
    Etcd,
    Etcdctl,
    Etcdutl,
}

impl Program {
    pub fn current() -> Program {
        static CURRENT: LazyLock<Program> =
            LazyLock::new(|| Program::at(&std::env::args_os().next().unwrap_or_default()));
        *CURRENT
    }

    /// The program that a path or a name stands for.
    pub fn at(path: &OsStr) -> Program {
        let is_named = |program: &Program| {
            Path::new(path)
                .file_name()
                .is_some_and(|name| name == program.name())
        };
        let etcds = [Program::Etcd, Program::Etcdctl, Program::Etcdutl];
        etcds.into_iter().find(is_named).unwrap_or(Program::Pontoon)
    }

    pub fn name(self) -> &'static str {
        match self {
            Program::Pontoon => "pontoon",
            Program::Etcd => "etcd",
            Program::Etcdctl => "etcdctl",
            Program::Etcdutl => "etcdutl",
        }
    }

    pub fn is_etcds(self) -> bool {
        self != Program::Pontoon
    }
}
