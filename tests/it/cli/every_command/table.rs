//! At least one row for each command. The lines are shell syntax, with the variables of the [site](super::site).
//!
//! A command that destroys something gets a victim of its own, from `before`.

pub struct Row {
    /// The arguments of `pontoon`.
    pub line: &'static str,
    /// Scripts that run around each run of the command.
    pub before: &'static str,
    pub after: &'static str,
    pub codes: &'static [i32],
    /// For a command that never exits: the text after which it is stopped.
    pub until: Option<&'static str>,
    /// Whether it prints the control characters in some form, and whether a pipe gets them unchanged.
    pub shows_data: bool,
    pub is_verbatim: bool,
    pub needs_endpoints: bool,
    pub needs_terminal: bool,
}

fn row(line: &'static str) -> Row {
    Row {
        line,
        before: "",
        after: "",
        codes: &[0],
        until: None,
        shows_data: false,
        is_verbatim: false,
        needs_endpoints: true,
        needs_terminal: false,
    }
}

impl Row {
    fn before(self, before: &'static str) -> Row {
        Row { before, ..self }
    }

    fn after(self, after: &'static str) -> Row {
        Row { after, ..self }
    }

    fn exits(self, codes: &'static [i32]) -> Row {
        Row { codes, ..self }
    }

    fn until(mut self, text: &'static str) -> Row {
        self.until = Some(text);
        self
    }

    /// It prints a summary for people, in which stored bytes may be quoted.
    fn quotes(mut self) -> Row {
        self.shows_data = true;
        self
    }

    fn verbatim(mut self) -> Row {
        self.is_verbatim = true;
        self.quotes()
    }

    fn offline(mut self) -> Row {
        self.needs_endpoints = false;
        self
    }

    fn on_terminal(mut self) -> Row {
        self.needs_terminal = true;
        self
    }
}

const VICTIM_KEY: &str = r#"pontoon put victim "$X""#;
const VICTIM_FILE: &str =
    r#"pontoon put victim "$X"; printf 'prefix: victim\nkeys:\n  victim: new\n' > victim.yaml"#;
const VICTIM_USER: &str = "pontoon user add u$N:pw; pontoon role add r$N";
const VICTIM_ROLE: &str = r#"pontoon role add r$N; pontoon role grant-permission r$N read "$X""#;
const VICTIM_MEMBER: &str =
    "pontoon member add new --learner --peer-urls http://127.0.0.1:$PORT | awk 'NR == 1 { print $2 }' > id";
const SECURE_SITE: &str = "pontoon init n1=127.0.0.1 --dir site$N";
const DISABLE_AUTH: &str = "pontoon auth disable --user root:secret";
const REMOVE_MEMBER: &str =
    "pontoon member remove $(pontoon member list | awk -F, '/unstarted/ { print $1 }')";

#[rustfmt::skip]
pub fn rows() -> Vec<Row> {
    vec![
        row("--help").offline(),
        row("serve --print-config --name $NAME").offline(),
        row("cluster --nodes 1 --data-dir occupied --base-port $BASE_PORT").until("Ctrl-C stops"),
        row("recover --data-dir stopped$N").before("cp -R stopped stopped$N").offline(),
        row("recover --data-dir occupied").exits(&[1]).offline(),

        row("get app/ --prefix").verbatim(),
        row("get app/ --prefix --stream").verbatim(),
        row("get absent --fail").exits(&[1]),
        row("put victim new --prev-kv").before(VICTIM_KEY).verbatim(),
        row("put \"app/$X\" < empty").before(": > empty").exits(&[128]),
        row("del victim --prev-kv").before(VICTIM_KEY).verbatim(),
        row("txn < txn.txt").verbatim(),
        row("txn < long.txt").before(r"printf '\n\n\nput k v\n\n' > long.txt").exits(&[3]),
        row("txn < bad.txt").before(r#"echo "$X" > bad.txt"#).exits(&[3]).quotes(),
        row("compaction $(wc -l < compactions)").before("echo >> compactions"),
        row("compaction --keep 1h"),
        row("watch app/ --prefix --rev 21").until("2J").verbatim(),
        row("ls app/").verbatim(),
        row("tree app/").verbatim(),
        row("du app/").quotes(),
        row("exists \"app/$X\""),
        row("exists absent").exits(&[1]),

        row("export app/"),
        row("apply victim.yaml").before(VICTIM_FILE),
        row("apply victim.yaml --prune --yes").before(VICTIM_FILE),
        row("apply empty --prune --yes").before(": > empty").exits(&[3]),
        row("diff --file victim.yaml").before(VICTIM_FILE).exits(&[1]),
        row("history app/ --prefix").quotes(),
        row("history app/ --prefix --summary").quotes(),
        row("history app/ --prefix --archive archive").quotes().offline(),
        row("diff app/ --prefix --rev 20").quotes(),
        row("revert app/ --prefix --rev 20").quotes(),
        row("revert victim --rev 20 --yes").before(VICTIM_KEY),
        row("revert leased/ --prefix --rev 20 --yes").exits(&[1]).quotes(),
        row("revert app/ --prefix --from other.db --yes").exits(&[1]),
        row("revert app/ --prefix --from bare.db").before("head -c -32 backup.db > bare.db").exits(&[1]),
        row("revert app/ --prefix --from occupied").exits(&[6]),
        row("restore-namespace shop --rev 9 --resume --yes"),
        row("restore-namespace shop --from other.db --yes").exits(&[1]),

        row("lease grant 600"),
        row("lease revoke $(cat id)").before("pontoon lease grant 600 | cut -d ' ' -f 2 > id"),
        row("lease timetolive 7 --keys").verbatim(),
        row("lease list"),
        row("lease keep-alive 7").until("keepalived"),
        row("lease keep-alive 7 --once"),
        row("lease keep-alive 8").exits(&[2]),
        row("lock \"$X\"").until("2J").verbatim(),
        row("lock job -- sh -c 'exit 7'").exits(&[7]),
        row("elect primary \"$X\"").until("2J").verbatim(),
        row("elect -l vote").until("2J").verbatim(),

        row("member list").quotes(),
        row("member add new --learner --peer-urls http://127.0.0.1:$PORT").after(REMOVE_MEMBER).quotes(),
        row("member remove $(cat id)").before(VICTIM_MEMBER),
        row("member remove absent").exits(&[128]).quotes(),
        row("member update $(cat id) --peer-urls http://127.0.0.1:$BASE_PORT").before(VICTIM_MEMBER).after(REMOVE_MEMBER),
        row("member promote $(cat id)").before(VICTIM_MEMBER).after(REMOVE_MEMBER).exits(&[1]),
        row("member token --user root:secret").before("pontoon auth enable").after(DISABLE_AUTH),
        row("endpoint status"),
        row("endpoint status --endpoints $SELF,127.0.0.1:$PORT --command-timeout 2s").exits(&[1]),
        row("endpoint health"),
        row("endpoint health --endpoints $SELF,127.0.0.1:$PORT --command-timeout 2s").exits(&[1]),
        row("endpoint hashkv"),
        row("health"),
        row("alarm list"),
        row("alarm disarm"),
        row("defrag"),
        row("defrag --endpoints $SELF,127.0.0.1:$PORT --command-timeout 2s").exits(&[1]),
        row("defrag --data-dir stopped").exits(&[4]),
        row("downgrade validate 3.4"),
        row("downgrade enable 3.4").exits(&[1]),
        row("downgrade cancel").exits(&[1]),
        row("leader").quotes(),
        row("move-leader $NAME").quotes(),

        row("snapshot save new.db"),
        row("snapshot save -").exits(&[0, 128]),
        row("snapshot save occupied").exits(&[128]),
        row("snapshot status backup.db").offline(),
        row("snapshot status - < backup.db").offline(),
        row("snapshot hashkv backup.db").offline(),
        row("snapshot restore backup.db --data-dir restored$N").offline(),
        row("snapshot restore backup.db --data-dir occupied").exits(&[1]),
        row("archive run second --interval 50ms").until("became the active archiver").after("pontoon archive retire second || true"),
        row("archive status archive").exits(&[0, 1]).offline(),
        row("archive verify archive").offline(),
        row("archive extract archive new.db --rev 25").offline(),
        row("archive retire absent").exits(&[1]),

        row("auth enable").after(DISABLE_AUTH),
        row("auth disable --user root:secret").before("pontoon auth enable"),
        row("auth status"),
        row("user add \"$N$X\" --no-password").verbatim(),
        row("user delete u$N").before(VICTIM_USER),
        row("user get \"u$X\" --detail").verbatim(),
        row("user list").verbatim(),
        row("user passwd u$N --interactive=false < password.txt").before(VICTIM_USER),
        row("user passwd root --interactive=false < empty").before(": > empty").exits(&[128]),
        row("user grant-role u$N \"r$X\"").before(VICTIM_USER).verbatim(),
        row("user revoke-role u$N r$N").before("pontoon user add u$N:pw; pontoon role add r$N; pontoon user grant-role u$N r$N"),
        row("user add-key u$N key.pub").before(VICTIM_USER),
        row("user revoke-key u$N key.pub").before("pontoon user add u$N --public-key key.pub"),
        row("user list-keys \"u$X\"").quotes(),
        row("role add \"$N$X\"").verbatim(),
        row("role delete r$N").before(VICTIM_ROLE),
        row("role get \"r$X\"").verbatim(),
        row("role list").verbatim(),
        row("role grant-permission r$N write k").before(VICTIM_ROLE),
        row("role revoke-permission r$N \"$X\"").before(VICTIM_ROLE).verbatim(),
        row("login-proof root").exits(&[128]),
        row("init n1=127.0.0.1 --dir site$N").offline(),
        row("init occupied=127.0.0.1").exits(&[1]).offline(),
        row("cert member n2 127.0.0.2 --dir site$N").before(SECURE_SITE).offline(),
        row("cert user ann --dir site$N").before(SECURE_SITE).offline(),
        row("cert ca --dir site$N").before(SECURE_SITE).offline(),
        row("profile --profile site$N/root.profile").before(SECURE_SITE).offline(),

        row("import --from $SELF --to $OTHER --until-caught-up").exits(&[1]),
        row("import --from $OTHER --until-caught-up --resume").exits(&[1]),
        row("import --from $SELF --to $OTHER --until-caught-up --force").offline(),
        row("make-mirror $SELF").exits(&[128]),
        row("make-mirror $OTHER --prefix app/ --debug").until("TxnRequest"),

        row("events").quotes(),
        row("top -w json"),
        row("top < /dev/null"),
        row("top").until("owned").on_terminal(),
        row("doctor").exits(&[0, 1]),
        row("explain no-space").offline(),
        row("version").offline(),
        row("options").offline(),
        row("completion bash").offline(),
        row("man").offline(),
        row("man occupied").offline(),

        row("chaos kill-leader --cluster $OTHER_DIR").offline(),
        row("check perf --duration 200ms").exits(&[0, 1]),
        row("check perf --prefix app/").exits(&[3]),
        row("check datascale").exits(&[0, 1]),
        row("bench put --total 9 --warmup 0s --key-space 9"),
        row("bench get --total 9 --warmup 0s --key-space 9"),
        row("bench range --total 9 --warmup 0s --key-space 9 --keys 3"),
        row("bench txn --total 9 --warmup 0s --key-space 9"),
        row("bench mixed --total 9 --warmup 0s --key-space 9"),
        row("bench watch --total 9 --warmup 0s --watchers 3"),
        row("bench lease-grant --total 9 --warmup 0s"),
        row("bench lease-keep-alive --total 9 --warmup 0s"),
        row("bench kubernetes --duration 1s --warmup 0s --key-space 9 --compact-every 50ms").exits(&[1]),
        row("bench kubernetes --total 9 --warmup 0s --key-space 9 --compact-every 0s"),

        row("etcdctl get app/ --prefix").verbatim(),
        row("etcdutl snapshot status backup.db").offline(),
        row("etcdutl defrag --data-dir stopped").offline(),
        row("etcd --version").offline(),
    ]
}
