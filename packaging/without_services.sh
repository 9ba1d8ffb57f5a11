#!/usr/bin/env bash
# Runs a command that installs Debian packages. The services that it adds start neither now nor at boot, and those that
# were there before stay as they are. DPKG_ROOT names another root than /, as it does for dpkg.
set -euo pipefail
root=${DPKG_ROOT:-}
policy=$root/usr/sbin/policy-rc.d

# systemd and SysV init both enable a service with a link. A link to /dev/null masks one instead.
enabling_links() {
    { find "$root/etc/systemd" -type l ! -lname /dev/null; find "$root"/etc/rc?.d -name 'S*'; } 2>/dev/null | sort || true
}

disable_new_services() {
    comm -13 <(echo "$before") <(enabling_links) | while read -r link; do
        case $link in
            # Without any link of SysV init, the package's next upgrade would enable the service again.
            "$root"/etc/rc?.d/S*) mv "$link" "${link%/*}/K${link##*/S}" ;;
            *) rm "$link" ;;
        esac
    done
    [ -z "$has_own_policy" ] || rm -f "$policy"
}

before=$(enabling_links)
has_own_policy=
trap disable_new_services EXIT
# With a trap, the shell waits for the command first, which may still enable services.
trap 'exit 143' TERM
# A server that its package starts would take the usual port of this machine.
if [ ! -e "$policy" ]; then
    has_own_policy=yes
    printf '#!/bin/sh\nexit 101\n' >"$policy"
    chmod 755 "$policy"
fi
"$@"
