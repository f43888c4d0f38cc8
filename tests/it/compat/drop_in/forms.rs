//! Generates command lines in the forms that Go's programs accept, and in some that they reject.
//!
//! Words with `$` stand for values that depend on the store, such as `$revision`.

use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};

use super::catalog::{Flag, Kind, Subcommand};

/// The state of the endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Server {
    Up,
    WithAuth,
    Starting,
    Frozen,
    Down,
    /// It only reports whether the client starts with a TLS handshake.
    Sniffing,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stdin {
    Null,
    /// A pipe that ends after this text.
    Text(&'static str),
    /// A pipe that stays open and empty.
    Open,
}

#[derive(Debug, Clone)]
pub struct Case {
    pub program: &'static str,
    pub name: String,
    pub words: Vec<String>,
    pub variables: Vec<(String, String)>,
    pub stdin: Stdin,
    pub server: Server,
}

const KEYS: &[&str] = &[
    "a",
    "a",
    "dir/",
    "dir/a dir/c",
    "none",
    "''",
    "-- -dash",
    "a b c",
    "-",
    "''  z",
];
const TXNS: &[&str] = &[
    "value(\"a\") = \"1\"\n\nput a 2 --prev-kv\nget dir/ --prefix=true --limit 1\n\nget a\n\n",
    "mod(\"a\") < \"1\"\nver(\"none\") != \"1\"\n\n\n--prefix=T del dir/\nput 'b c' \"\\x41\"\n\n",
    "c(\"a\") > \"0\"\r\n\r\ndel --prev-kv=false a\r\n\r\n\r\n",
    "\nput a 1 2\nget a b c\n\n\n",
    "\nput a -x\n\n\n",
    "\ndel dir/ \"z\n\n\n",
    "\nput a \"\\q\"\n\n\n",
    "\nput a\n\n\n",
    "\nput a 2\n\n ",
    "\nget a --order up\n\n\n",
    "value(a) = 1\n\n\n\n",
    "size(\"a\") = \"1\"\n\n\n\n",
    "\n\n\n",
    "",
];
const INPUTS: &[&str] = &[
    "",
    "secret\n",
    "two words\n",
    "secret",
    "\n",
    " secret\n",
    "secret\r\nsecret\r\n",
];

/// Arguments for each subcommand. The first are valid and do not block. `''` is the empty word.
pub fn samples(name: &str) -> Option<&'static [&'static str]> {
    Some(match name {
        "get" | "del" => KEYS,
        "put" => &[
            "a 2",
            "new v",
            "a",
            "a",
            "a ''",
            "'' v",
            "-- -dash -v",
            "a 1 2",
            "a -1",
        ],
        "compaction" => &["$revision", "1", "99999999", "x", "0x10"],
        "watch" => &[
            "a --rev=$revision -- false",
            "dir/ --rev=$revision --prefix -- false",
            "a",
            "a b c",
            "a --",
        ],
        "lease grant" => &["100", "1000", "x", "9000000001"],
        "lease revoke" | "lease timetolive" => &["1f", "1F", "2f", "x", "0x1f"],
        "lease keep-alive" => &["1f --once", "2f --once", "2f", "1f", "x"],
        "lock" => &[
            "job true",
            "job echo ran",
            "job -- sh -c exit\u{a0}7",
            "job cat",
            "job -- sh -c kill\u{a0}$$",
            "job no-such-program",
            "job",
        ],
        "elect" => &["post me", "post --listen", "post", "a b c"],
        "make-mirror" => &["$destination --prefix=dir/ --dest-prefix=copy/"],
        "member add" => &[
            "new --peer-urls=$peer --learner",
            "new --learner",
            "new --peer-urls=nonsense --learner",
        ],
        "member update" => &["$learner --peer-urls=$peer", "$learner", "123 --peer-urls=$peer"],
        "member remove" | "member promote" | "move-leader" => &["123", "$learner", "nobody"],
        "user add" => &[
            "new:secret",
            "new",
            "new",
            "new --interactive=false",
            "alice:x",
            ":x",
            "new:",
            "''",
        ],
        "user passwd" => &["alice --interactive=false", "alice", "none --interactive=false"],
        "user get" | "user delete" => &["alice", "none", "''"],
        "user grant-role" | "user revoke-role" => {
            &["alice reader", "alice other", "alice none", "none reader"]
        }
        "role add" | "role get" | "role delete" => &["reader", "other", "new", "''"],
        "role grant-permission" => &[
            "other read a",
            "other READWRITE a b",
            "other write ''",
            "other read '' b",
            "other read a b c",
            "other own a",
        ],
        "role revoke-permission" => &[
            "reader a",
            "reader dir/",
            "reader dir/ dir0",
            "reader ''",
            "reader a b c",
        ],
        "snapshot save" => &["saved.db", "full/file", "missing/saved.db"],
        "snapshot status" | "snapshot restore" => {
            &["backup.db", "backup.db", "backup.db", "garbage.db", "missing.db"]
        }
        // A real check takes a minute.
        "check perf" | "check datascale" => &["--load=none"],
        "alarm disarm" | "alarm list" | "auth disable" | "auth enable" | "auth status" | "defrag"
        | "endpoint hashkv" | "endpoint health" | "endpoint status" | "lease list" | "member list"
        | "role list" | "txn" | "user list" | "version" => &[""],
        _ => return None,
    })
}

/// These flags select the endpoint, or could stop the cluster. Only the samples and `add_connection` use them.
const RESERVED: &[&str] = &[
    "endpoints",
    "cacert",
    "cert",
    "key",
    "insecure-transport",
    "dest-cacert",
    "dest-cert",
    "dest-key",
    "dest-insecure-transport",
    "dest-prefix",
    "learner",
    "load",
];

fn values(flag: &Flag) -> &'static [&'static str] {
    match (flag.kind, flag.long.as_str()) {
        (Kind::Switch, _) => &[
            "true", "false", "True", "False", "TRUE", "FALSE", "t", "f", "T", "F", "1", "0", "yes", "",
        ],
        (Kind::Duration, _) => &["20s", "1m30s", ".5m", "20000ms", "+0.1h", "20", ""],
        (_, "rev") => &["$revision", "$revision", "0", "1", "99999999", "x"],
        (_, "ttl") => &["30", "0", "0x20", "-1", "x"],
        (_, "initial-memory-map-size") => &["0", "1000000", "-1"],
        (Kind::Integer, _) => &[
            "0",
            "1",
            "2",
            "0x2",
            "010",
            "1_0",
            "+1",
            "-1",
            "10000000000",
            "1.5",
            "",
        ],
        (_, "write-out") => &[
            "simple", "json", "json", "fields", "fields", "table", "protobuf", "JSON", "",
        ],
        (_, "consistency") => &["l", "s", "S", ""],
        (_, "order") => &["ASCEND", "descend", "", "up"],
        (_, "sort-by") => &["KEY", "value", "Modify", "", "size"],
        (_, "lease") => &["1f", "0", "2f", "", "0x1f"],
        (_, "user" | "dest-user") => &["alice:secret", "alice:-Xy7", "alice:", ""],
        (_, "password" | "dest-password" | "new-user-password") => &["secret", "-Xy7", "two words", ""],
        // Any other domain would be looked up.
        (_, "discovery-srv" | "discovery-srv-name") => &[""],
        (_, "peer-urls") => &["$peer", ""],
        (_, "prefix") => &["dir/"],
        (_, "data-dir" | "wal-dir") => &["new", "new/nested", "empty", "full", ""],
        (_, "name") => &["default", "n1"],
        (_, "initial-cluster") => &[
            "default=http://localhost:2380",
            "default=http://localhost:2380,",
            "n1=http://localhost:2380",
            "x",
        ],
        (_, "initial-advertise-peer-urls") => &["http://localhost:2380", "http://127.0.0.1:1"],
        (_, "initial-cluster-token") => &["token", "-t"],
        _ => panic!("add values for --{}", flag.long),
    }
}

struct Generator {
    rng: StdRng,
    case: Case,
    /// Each flag with its value, and whether it needs to follow the subcommand.
    flags: Vec<(Vec<String>, bool)>,
}

pub fn generate(catalog: &[Subcommand], seed: u64) -> Case {
    let mut rng = StdRng::seed_from_u64(seed);
    let weight = |it: &Subcommand| match it.name.as_str() {
        "get" | "put" | "del" | "txn" | "snapshot restore" => 6,
        "make-mirror" | "elect" => 1,
        name => 2 * u32::from(samples(name).is_some()),
    };
    let subcommand = catalog.choose_weighted(&mut rng, weight).unwrap();
    let name = subcommand.name.as_str();
    let is_offline = subcommand.program == "etcdutl"
        || name.starts_with("check")
        || ["version", "snapshot status", "snapshot restore"].contains(&name);
    let server = match rng.random_range(0..100) {
        _ if is_offline => Server::Up,
        0..10 => Server::WithAuth,
        10..12 => Server::Starting,
        12..14 => Server::Frozen,
        14..16 => Server::Down,
        16..26 => Server::Sniffing,
        _ => Server::Up,
    };
    let case = Case {
        program: subcommand.program,
        name: name.to_string(),
        words: Vec::new(),
        variables: Vec::new(),
        stdin: Stdin::Null,
        server,
    };
    let mut generator = Generator {
        rng,
        case,
        flags: Vec::new(),
    };
    let arguments = generator.add_sample(subcommand);
    generator.add_connection(subcommand, is_offline);
    generator.finish(arguments)
}

impl Generator {
    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        *choices.choose(&mut self.rng).unwrap()
    }

    /// Adds the input and the flags, and returns the arguments.
    fn add_sample(&mut self, subcommand: &Subcommand) -> Vec<String> {
        let samples = samples(&subcommand.name).unwrap();
        // With two faults at once, only the order of the checks would be compared.
        let is_reachable = matches!(self.case.server, Server::Up | Server::WithAuth);
        let sample = if is_reachable {
            self.pick(samples)
        } else {
            samples[0]
        };
        let mut arguments = Vec::new();
        for word in sample.split(' ').filter(|word| !word.is_empty()) {
            let (name, value) = word.split_once('=').unwrap_or((word, "true"));
            match subcommand
                .flags
                .iter()
                .find(|flag| name.strip_prefix("--") == Some(&flag.long))
            {
                Some(flag) => self.add_flag(flag, value, false),
                None => arguments.push(word.replace("''", "").replace('\u{a0}', " ")),
            }
        }
        self.case.stdin = match (subcommand.name.as_str(), self.rng.random_range(0..20)) {
            ("txn", _) if !is_reachable => Stdin::Text(TXNS[0]),
            ("txn", 2..) => Stdin::Text(self.pick(TXNS)),
            ("put" | "txn", 0) => Stdin::Open,
            (_, 0..8) => Stdin::Null,
            _ => Stdin::Text(self.pick(INPUTS)),
        };
        if !is_reachable {
            return arguments;
        }
        match self.rng.random_range(0..40) {
            0 => drop(arguments.pop()),
            1 if subcommand.name != "lock" => arguments.push("surplus".to_string()),
            2 => self.flags.push((vec!["--no-such-flag=1".to_string()], true)),
            _ => {}
        }
        let is_free = |flag: &&Flag| {
            let is_login = ["user", "password"].contains(&flag.long.as_str());
            !(RESERVED.contains(&flag.long.as_str()) || is_login && self.case.server == Server::WithAuth)
        };
        let free = Vec::from_iter(subcommand.flags.iter().filter(is_free));
        for _ in 0..self.rng.random_range(0..4) {
            let weight = |flag: &&Flag| {
                if flag.is_global && flag.long != "write-out" {
                    1
                } else {
                    6
                }
            };
            let flag = *free.choose_weighted(&mut self.rng, weight).unwrap();
            let value = self.pick(values(flag));
            let value = if flag.kind == Kind::Switch && self.rng.random_bool(0.5) {
                "true"
            } else {
                value
            };
            self.add_flag(flag, value, true);
        }
        arguments
    }

    fn add_connection(&mut self, subcommand: &Subcommand, is_offline: bool) {
        let add = |generator: &mut Generator, name: &str, values: &[&str]| {
            let value = generator.pick(values);
            if let Some(flag) = subcommand.flags.iter().find(|flag| flag.long == name) {
                generator.add_flag(flag, value, true);
            }
        };
        let endpoints: &[&str] = match self.case.server {
            Server::Sniffing => &[
                "$endpoint",
                "$endpoint",
                "$endpoint",
                "http://$endpoint",
                "https://$endpoint",
            ],
            _ => &["$endpoint", "http://$endpoint"],
        };
        add(self, "endpoints", endpoints);
        match self.case.server {
            Server::Up
                if is_offline && !subcommand.name.starts_with("check") && self.rng.random_bool(0.2) =>
            {
                add(self, "cacert", &["missing.pem"])
            }
            Server::Up => {}
            Server::WithAuth if self.rng.random_bool(0.3) => {
                add(self, "user", &["root"]);
                add(self, "password", &["secret", "-Xy7"]);
            }
            Server::WithAuth => add(self, "user", &["root:secret", "root:secret", "root:wrong"]),
            Server::Starting => add(self, "dial-timeout", &["20s"]),
            Server::Frozen | Server::Down => {
                add(self, "command-timeout", &["300ms"]);
                add(self, "dial-timeout", &["300ms"]);
                add(self, "user", &["", "", "root:secret"]);
            }
            Server::Sniffing => {
                let prefix = if subcommand.name == "make-mirror" {
                    "dest-"
                } else {
                    ""
                };
                let options: [(&str, &[&str]); 5] = [
                    ("insecure-transport", &["true", "false", "False", "0", "f"]),
                    ("insecure-skip-tls-verify", &["true", "F"]),
                    ("cacert", &["ca.pem", "ca.pem", "", "missing.pem"]),
                    ("cert", &["cert.pem", "cert.pem", ""]),
                    ("key", &["key.pem", "key.pem", ""]),
                ];
                for (name, values) in options {
                    // `user add --key` names an SSH key.
                    if self.rng.random_bool(0.3) && (name, subcommand.name.as_str()) != ("key", "user add") {
                        add(self, &format!("{prefix}{name}"), values);
                    }
                }
            }
        }
    }

    fn add_flag(&mut self, flag: &Flag, value: &str, may_be_variable: bool) {
        let long = format!("--{}", flag.long);
        let name = flag
            .short
            .filter(|_| self.rng.random_bool(0.5))
            .map_or(long.clone(), |short| format!("-{short}"));
        // etcdctl reads this variable only after it has set the deadline of most commands.
        let has_variable = flag.is_global && self.case.program == "etcdctl" && flag.long != "command-timeout";
        let words = match (flag.kind, self.rng.random_range(0..10)) {
            (_, 0..3) if has_variable && may_be_variable => {
                let variable = format!("ETCDCTL_{}", flag.long.to_uppercase().replace('-', "_"));
                return self.case.variables.push((variable, value.to_string()));
            }
            (Kind::Switch, 0..7) if value == "true" => vec![name],
            (Kind::Switch, 7) if value == "true" => vec![format!("{long}=T")],
            _ if value.is_empty() && (flag.kind == Kind::Switch || self.rng.random_bool(0.5)) => {
                vec![format!("{long}=")]
            }
            (Kind::Switch, _) | (_, 0..6) if !value.is_empty() => vec![format!("{name}={value}")],
            (_, 6) if name != long && !value.is_empty() => vec![format!("{name}{value}")],
            _ => vec![name, value.to_string()],
        };
        // cobra takes the next word for the value of a switch that it does not know yet.
        let must_follow = flag.kind == Kind::Switch && !flag.is_global && !words[0].contains('=');
        self.flags.push((words, must_follow));
    }

    fn finish(mut self, arguments: Vec<String>) -> Case {
        let path = Vec::from_iter(self.case.name.split(' ').map(String::from));
        let depth = path.len();
        let mut parts = Vec::from_iter(path.into_iter().chain(arguments).map(|word| vec![word]));
        let end = parts
            .iter()
            .position(|part| part[0] == "--")
            .unwrap_or(parts.len());
        self.flags.shuffle(&mut self.rng);
        let mut placed = Vec::from_iter(self.flags.into_iter().map(|(words, must_follow)| {
            (
                self.rng.random_range(if must_follow { depth } else { 0 }..=end),
                words,
            )
        }));
        placed.sort_by_key(|(at, _)| *at);
        for (at, words) in placed.into_iter().rev() {
            parts.insert(at, words);
        }
        self.case.words = parts.concat();
        self.case
    }
}
