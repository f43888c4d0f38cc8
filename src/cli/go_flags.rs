//! Rewrites the flag syntax of Go programs into clap's, before the arguments are parsed.

use std::ffi::OsString;

use clap::{Arg, ArgAction, Command};

/// Go programs accept `-name` and `-name=value` as well as `--name`, and scripts that start etcd rely on
/// this. So `serve` also accepts a single dash. etcdctl does not.
pub fn accept_single_dash_flags(serve: &Command, args: Vec<OsString>) -> Vec<OsString> {
    let is_serve = args.get(1).is_some_and(|name| name == serve.get_name());
    let mut verbatim = !is_serve;
    let rewrite = |word: OsString| {
        let text = word.to_string_lossy();
        verbatim |= text == "--";
        let name = text
            .strip_prefix('-')
            .map(|rest| rest.split('=').next().unwrap_or(rest));
        match name.filter(|name| !verbatim && has_long_flag(serve, name)) {
            Some(_) => format!("-{text}").into(),
            None => word,
        }
    };
    args.into_iter().map(rewrite).collect()
}

fn has_long_flag(command: &Command, name: &str) -> bool {
    let has_name = |arg: &Arg| {
        let aliases = arg.get_all_aliases().unwrap_or_default();
        arg.get_long() == Some(name) || aliases.contains(&name)
    };
    name == "help" || command.get_arguments().any(has_name)
}

/// Scripts for etcdctl write `--flag=true` and `--flag=false`, but clap's flags take no value. The first
/// becomes `--flag` and the second is dropped. Arguments after `--`, and those of the command that `lock`
/// runs, are unchanged.
pub fn accept_bool_flag_values(command: &Command, args: Vec<OsString>) -> Vec<OsString> {
    let mut current = command;
    let mut flags = bool_flags(command);
    let mut rewritten = Vec::new();
    let mut verbatim = false;
    let mut arguments = 0;
    for arg in args {
        let word = arg.to_string_lossy().into_owned();
        if let Some(sub) = current.find_subcommand(&word) {
            current = sub;
            flags.extend(bool_flags(sub));
        } else if !word.starts_with('-') {
            arguments += 1;
        }
        // The program's name counts as the first argument, the lock's name as the second.
        verbatim |= word == "--" || (current.get_name() == "lock" && arguments > 2);
        let assignment = word.strip_prefix("--").and_then(|word| word.split_once('='));
        match assignment {
            Some((name, value)) if !verbatim && flags.iter().any(|known| known == name) => match value {
                "true" | "1" => rewritten.push(format!("--{name}").into()),
                "false" | "0" => {}
                _ => rewritten.push(arg),
            },
            _ => rewritten.push(arg),
        }
    }
    rewritten
}

fn bool_flags(command: &Command) -> Vec<String> {
    let flags = command
        .get_arguments()
        .filter(|arg| matches!(arg.get_action(), ArgAction::SetTrue));
    flags
        .filter_map(|arg| arg.get_long().map(str::to_string))
        .collect()
}

#[cfg(test)]
mod tests {
    use clap::arg;

    use super::*;

    #[test]
    fn serve_accepts_flags_with_a_single_dash() {
        let serve = Command::new("serve")
            .arg(arg!(--name <VALUE>).alias("called"))
            .arg(arg!(verbose: -v));
        let rewrite = |line: &str| {
            let args = line.split(' ').map(OsString::from).collect();
            let words: Vec<String> = accept_single_dash_flags(&serve, args)
                .iter()
                .map(|word| word.to_string_lossy().into_owned())
                .collect();
            words.join(" ")
        };
        for (line, expected) in [
            ("p serve -name=-x=1 -called y", "p serve --name=-x=1 --called y"),
            ("p serve --name x -help", "p serve --name x --help"),
            ("p serve -nam x -1 -- -name y", "p serve -nam x -1 -- -name y"),
            ("p get -name x", "p get -name x"),
        ] {
            assert_eq!(rewrite(line), expected);
        }
    }

    #[test]
    fn boolean_flags_accept_true_and_false() {
        let command = Command::new("p")
            .arg(arg!(--hex))
            .subcommand(Command::new("lock"))
            .subcommand(Command::new("put").arg(arg!(--prefix <VALUE>)))
            .subcommand(Command::new("get").arg(arg!(--prefix)).arg(arg!(--rev <VALUE>)));
        let rewrite = |line: &str| {
            let args = line.split(' ').map(OsString::from).collect();
            let words = accept_bool_flag_values(&command, args);
            let words: Vec<String> = words
                .iter()
                .map(|word| word.to_string_lossy().into_owned())
                .collect();
            words.join(" ")
        };
        assert_eq!(
            rewrite("p get --prefix=true --rev=1 a"),
            "p get --prefix --rev=1 a"
        );
        assert_eq!(
            rewrite("p --hex=false get a -- --hex=true"),
            "p get a -- --hex=true"
        );
        assert_eq!(
            rewrite("p lock --hex=true l run --hex=true"),
            "p lock --hex l run --hex=true"
        );
        assert_eq!(rewrite("p put --prefix=false a"), "p put --prefix=false a");
        assert_eq!(rewrite("p get --prefix=maybe a"), "p get --prefix=maybe a");
    }
}
