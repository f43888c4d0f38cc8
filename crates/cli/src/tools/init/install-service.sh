#!/bin/sh
# Installs this member as the systemd service "pontoon", and starts it. Run it as root.
# Once the member is installed, running it again only updates the certificates, without a restart.
set -eu
cd "$(dirname "$0")"
etc=${DESTDIR-}/etc/pontoon
state=${DESTDIR-}/var/lib/pontoon

fail() {
    echo "install-service: $1" >&2
    exit 1
}
identity() { grep -sE '^(name|initial-cluster-token) =' "$1" || true; }

program=$(command -v pontoon) || fail "pontoon is not in root's PATH: install it, for example in /usr/local/bin"
command -v systemctl >/dev/null || fail "this machine has no systemd: run pontoon serve --config-file pontoon.toml"
is_installed=false
[ "$(identity pontoon.toml)" != "$(identity "$etc/pontoon.toml")" ] || is_installed=true
if ! $is_installed; then
    # The service would start with other data than its settings are for.
    [ ! -e data ] || fail "this member has already run here: stop it, and move data/ aside so that it rejoins"
    [ -z "$(ls -A "$state" 2>/dev/null)" ] || fail "$state has the data of another member: stop it, and move that aside"
fi

id pontoon >/dev/null 2>&1 || useradd --system --user-group --home-dir /var/lib/pontoon --shell /usr/sbin/nologin pontoon
install -d -m 755 "$etc"
for file in client-ca.crt peer-ca.crt server.pem peer.pem; do
    # A running member must never read half a file.
    install -m 640 -g pontoon "$file" "$etc/$file.part"
    mv "$etc/$file.part" "$etc/$file"
done
if ! $is_installed; then
    [ ! -e "$etc/pontoon.toml" ] || mv --backup=numbered "$etc/pontoon.toml" "$etc/pontoon.toml.old"
    sed 's|"{config-dir}/data"|"/var/lib/pontoon/data"|' pontoon.toml | install -m 640 -g pontoon /dev/stdin "$etc/pontoon.toml"
fi

# The Debian package has this unit.
if ! systemctl cat pontoon >/dev/null 2>&1; then
    sed "s|/usr/local/bin/pontoon|$program|" <<'END' | install -D -m 644 /dev/stdin "${DESTDIR-}/etc/systemd/system/pontoon.service"
@UNIT@
END
    systemctl daemon-reload
fi
# The first start waits for the other members.
systemctl enable --now --no-block pontoon
echo "The member is installed in $etc. To see its log, run: journalctl -u pontoon -f"
