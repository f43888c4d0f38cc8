//! Reads a command line by the rules of Go's programs, and writes it out in the one form that clap accepts.
//!
//! etcdctl and etcdutl use cobra and pflag. These first find the subcommand, and then parse all other words as its
//! flags and arguments. So a flag may precede its command, a value may start with a dash, and a switch accepts
//! `=false`. The server uses Go's `flag` package, where a long name also works with one dash.
//!
//! ```text
//! --limit 1 --prefix=T get a --password -x   →   get --limit=1 --prefix --password=-x a
//! ```
//!
//! Unknown flags and subcommands are passed on, so that clap reports them with its suggestions.

use std::any::TypeId;
use std::collections::VecDeque;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};

use clap::{Arg, ArgAction, Command};
use pontoon_proto::go;

use super::output;
use super::program::Program;

/// The subcommands of etcdctl whose abbreviations also match one of Pontoon's. etcdctl's take precedence.
const ETCDCTL_NAMES: [&str; 14] = [
    "add",
    "check",
    "compaction",
    "defrag",
    "del",
    "elect",
    "endpoint",
    "lease",
    "list",
    "lock",
    "put",
    "revoke-role",
    "role",
    "txn",
];
/// The commands of etcd's tools that ignore surplus arguments.
const IGNORE_SURPLUS: [&str; 13] = [
    "get",
    "put",
    "defrag",
    "version",
    "lease list",
    "member list",
    "endpoint status",
    "endpoint health",
    "endpoint hashkv",
    "role grant-permission",
    "role revoke-permission",
    "check perf",
    "check datascale",
];

/// A command line for clap, without the program's name.
pub struct Normalized {
    pub words: Vec<OsString>,
    /// The switches that were set to false, which clap has no syntax for.
    pub disabled: Vec<String>,
    /// The subcommands as they were typed, and the first argument.
    pub typed: Vec<OsString>,
}

pub fn normalize(root: &Command, words: impl IntoIterator<Item = OsString>, program: Program) -> Normalized {
    let mut line = Line {
        program,
        path: vec![root],
        flags: Vec::new(),
        arguments: Vec::new(),
        separator: None,
        disabled: Vec::new(),
    };
    let mut words = VecDeque::from_iter(words);
    let mut typed = Vec::new();
    while let Some((at, subcommand)) = line.find_subcommand(&words) {
        typed.extend(words.remove(at));
        line.path.push(subcommand);
    }
    while let Some(word) = words.pop_front() {
        line.read(word, &mut words);
    }
    if program.is_etcds() {
        line.drop_surplus();
    }
    typed.extend(line.arguments.first().cloned());
    line.write(typed)
}

struct Line<'a> {
    program: Program,
    /// The root, and each subcommand.
    path: Vec<&'a Command>,
    /// Each flag, with the position in `path` of the command that defines it.
    flags: Vec<(usize, OsString)>,
    arguments: Vec<OsString>,
    /// The number of arguments before `--`.
    separator: Option<usize>,
    disabled: Vec<String>,
}

impl<'a> Line<'a> {
    fn command(&self) -> &'a Command {
        self.path[self.path.len() - 1]
    }

    fn find_flag(&self, is_match: impl Fn(&Arg) -> bool) -> Option<(usize, &'a Arg)> {
        let mut commands = self.path.iter().copied().enumerate().rev();
        commands
            .find_map(|(level, command)| Some((level, command.get_arguments().find(|arg| is_match(arg))?)))
    }

    fn find_long(&self, name: &[u8]) -> Option<(usize, &'a Arg)> {
        self.find_flag(|arg| {
            let mut names = arg
                .get_long()
                .into_iter()
                .chain(arg.get_all_aliases().unwrap_or_default());
            names.any(|long| long.as_bytes() == name)
        })
    }

    fn find_short(&self, letter: u8) -> Option<(usize, &'a Arg)> {
        self.find_flag(|arg| arg.get_short() == Some(letter.into()))
    }

    /// As in cobra, a flag that is not known yet is assumed to be followed by its value.
    fn find_subcommand(&self, words: &VecDeque<OsString>) -> Option<(usize, &'a Command)> {
        let mut words = words.iter().enumerate();
        while let Some((at, word)) = words.next() {
            let flag = match word.as_bytes() {
                b"--" => return None,
                b"" | b"-h" | b"--help" => continue,
                flag @ [b'-', ..] if flag.contains(&b'=') => continue,
                [b'-', b'-', name @ ..] => self.find_long(name),
                [b'-', letter] => self.find_short(*letter),
                [b'-', ..] => continue,
                _ => return Some((at, subcommand_named(self.command(), word.to_str()?)?)),
            };
            if flag.is_none_or(|(_, arg)| needs_value(arg)) {
                words.next();
            }
        }
        None
    }

    fn read(&mut self, word: OsString, rest: &mut VecDeque<OsString>) {
        // etcdctl also takes its own flags from among the words of the command that `lock` runs.
        let is_in_job = self.job_start().is_some_and(|start| self.arguments.len() > start);
        if self.separator.is_some() || (is_in_job && !self.program.is_etcds()) {
            return self.arguments.push(word);
        }
        let is_known = match word.as_bytes() {
            b"--" => return self.separator = Some(self.arguments.len()),
            [b'-', b'-', flag @ ..] => self.read_long(flag, rest),
            b"-help" => return self.flags.push((self.path.len() - 1, "--help".into())),
            [b'-', flag @ ..] if self.command().get_name() == "serve" && !flag.is_empty() => {
                self.read_long(flag, rest)
            }
            [b'-', letters @ ..] if !letters.is_empty() => self.read_shorts(letters, rest),
            _ => return self.arguments.push(word),
        };
        if !is_known && is_in_job {
            self.arguments.push(word);
        } else if !is_known {
            self.flags.push((self.path.len() - 1, word));
        }
    }

    /// Returns whether the flag is known.
    fn read_long(&mut self, flag: &[u8], rest: &mut VecDeque<OsString>) -> bool {
        let mut parts = flag.splitn(2, |byte| *byte == b'=');
        let found = self.find_long(parts.next().unwrap_or_default());
        found
            .map(|(level, arg)| self.set(level, arg, parts.next(), rest))
            .is_some()
    }

    /// Reads a group such as `-iwjson`, and returns whether all its flags are known.
    fn read_shorts(&mut self, mut letters: &[u8], rest: &mut VecDeque<OsString>) -> bool {
        while let Some((letter, after)) = letters.split_first() {
            let Some((level, arg)) = self.find_short(*letter) else {
                return false;
            };
            let value = match after {
                [b'=', value @ ..] if !value.is_empty() => Some(value),
                [_, ..] if needs_value(arg) => Some(after),
                _ => None,
            };
            self.set(level, arg, value, rest);
            letters = if value.is_some() { &[] } else { after };
        }
        true
    }

    fn set(&mut self, level: usize, arg: &Arg, value: Option<&[u8]>, rest: &mut VecDeque<OsString>) {
        let name = arg.get_long().unwrap_or_default();
        let mut flag = OsString::from(format!("--{name}"));
        // The server's switches also accept their value as the next word.
        let may_follow = arg.get_action().takes_values() && !arg.is_require_equals_set();
        let is_next =
            |next: &OsString| needs_value(arg) || (may_follow && !next.as_bytes().starts_with(b"-"));
        let mut value = value.map(|value| OsString::from_vec(value.to_vec()));
        if value.is_none() && rest.front().is_some_and(is_next) {
            value = rest.pop_front();
        }
        if matches!(arg.get_action(), ArgAction::SetTrue)
            && let Ok(is_set) = value
                .as_ref()
                .map_or(Ok(true), |value| go::boolean(&value.to_string_lossy()))
        {
            self.flags.retain(|(_, earlier)| *earlier != flag);
            self.disabled.retain(|earlier| earlier != name);
            if !is_set {
                return self.disabled.push(name.to_string());
            }
            value = None;
        }
        if let Some(value) = value {
            flag.push("=");
            flag.push(if self.program.is_etcds() {
                self.as_in_go(arg, value)
            } else {
                value
            });
        }
        self.flags.push((level, flag));
    }

    /// Go's integers can be octal or hexadecimal, and a repeated list is appended to.
    fn as_in_go(&self, arg: &Arg, value: OsString) -> OsString {
        let kind = arg.get_value_parser().type_id();
        if kind == TypeId::of::<i64>() || kind == TypeId::of::<u64>() {
            return value
                .to_str()
                .and_then(go::integer)
                .map_or(value, |number| number.to_string().into());
        }
        let mut flags = self.flags.iter().rev();
        let earlier = flags.find_map(|(_, flag)| flag.as_bytes().strip_prefix(b"--endpoints="));
        match earlier.filter(|_| arg.get_long() == Some("endpoints")) {
            Some(earlier) => [OsStr::from_bytes(earlier), &value].join(OsStr::new(",")),
            None => value,
        }
    }

    /// The position of the first word of the job, if this command runs one without `--`.
    fn job_start(&self) -> Option<usize> {
        self.command()
            .get_positionals()
            .position(Arg::is_trailing_var_arg_set)
    }

    fn drop_surplus(&mut self) {
        let name = Vec::from_iter(self.path[1..].iter().map(|command| command.get_name())).join(" ");
        let end = self.separator.unwrap_or(self.arguments.len());
        let surplus = if IGNORE_SURPLUS.contains(&name.as_str()) {
            self.command().get_positionals().count()..self.arguments.len()
        } else if name == "watch" && end > 2 {
            1..end
        } else {
            return;
        };
        if !surplus.is_empty() {
            // They may be part of a secret value, so they are not shown.
            output::error_line(format!("warning: ignored {} surplus arguments", surplus.len()));
            self.separator = self.separator.map(|at| at.min(surplus.start));
            self.arguments.drain(surplus);
        }
    }

    fn write(mut self, typed: Vec<OsString>) -> Normalized {
        let mut words = Vec::new();
        for (level, command) in self.path.iter().enumerate() {
            words.extend((level > 0).then(|| command.get_name().into()));
            let flags = self.flags.iter().filter(|(of, _)| *of == level);
            words.extend(flags.map(|(_, flag)| flag.clone()));
        }
        if let Some(at) = self.job_start().map(|_| 0).or(self.separator) {
            self.arguments.insert(at, "--".into());
        }
        words.append(&mut self.arguments);
        Normalized {
            words,
            disabled: self.disabled,
            typed,
        }
    }
}

fn needs_value(arg: &Arg) -> bool {
    arg.get_action().takes_values() && arg.get_num_args().is_none_or(|count| count.min_values() > 0)
}

/// A subcommand can be abbreviated to any unique prefix.
fn subcommand_named<'a>(command: &'a Command, word: &str) -> Option<&'a Command> {
    command.find_subcommand(word).or_else(|| {
        let mut found = Vec::from_iter(
            command
                .get_subcommands()
                .filter(|it| it.get_name().starts_with(word)),
        );
        if found.len() > 1 {
            found.retain(|it| ETCDCTL_NAMES.contains(&it.get_name()));
        }
        (found.len() == 1).then(|| found[0])
    })
}

#[cfg(test)]
mod tests {
    use clap::{arg, value_parser};

    use super::*;

    fn check(program: Program, cases: &[(&str, &str)]) {
        let limit = arg!(--limit <N>).value_parser(value_parser!(i64));
        let job = Arg::new("job").num_args(0..).trailing_var_arg(true);
        let root = Command::new("p")
            .args([arg!(--hex), arg!(-w --out <VALUE>), arg!(--endpoints <VALUE>)])
            .subcommand(Command::new("get").args([arg!(-i - -prefix), limit, arg!(<key>)]))
            .subcommand(Command::new("lock").args([arg!(--ttl <N>), arg!(<name>), job]))
            .subcommand(
                Command::new("serve").args([arg!(--name <VALUE>).alias("called"), arg!(--tls[VALUE])]),
            );
        for (line, expected) in cases {
            let words = normalize(&root, line.split(' ').map(OsString::from), program).words;
            assert_eq!(words.join(OsStr::new(" ")), **expected, "{line}");
        }
    }

    #[test]
    fn flags_follow_the_rules_of_go() {
        let cases = [
            (
                "--limit 1 --prefix=T g a -w -x",
                "--out=-x get --limit=1 --prefix a",
            ),
            (
                "--hex get --hex=False -iwjson -- -a",
                "--out=json get --prefix -- -a",
            ),
            ("get --prefix=maybe --other a", "get --prefix=maybe --other a"),
            ("--prefix get a", "--prefix get a"),
            (
                "serve -name -x -called=y -tls -tls false",
                "serve --name=-x --name=y --tls --tls=false",
            ),
        ];
        check(Program::Pontoon, &cases);
        check(Program::Etcdctl, &cases);
    }

    #[test]
    fn only_etcds_names_have_its_surprises() {
        let lock = "lock l sh -c x --ttl 5";
        let get = "--endpoints a get --endpoints b --limit 010 k surplus";
        check(
            Program::Pontoon,
            &[
                (lock, "lock -- l sh -c x --ttl 5"),
                (get, "--endpoints=a --endpoints=b get --limit=010 k surplus"),
            ],
        );
        check(
            Program::Etcdctl,
            &[
                (lock, "lock --ttl=5 -- l sh -c x"),
                (get, "--endpoints=a --endpoints=a,b get --limit=8 k"),
            ],
        );
    }
}
