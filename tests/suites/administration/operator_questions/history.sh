# shellcheck shell=bash
# Checks the events that record the commands of an operator.

set -eu

# The prelude sets these.
: "${here:?}"

lunfs label volume.img offline
lunfs journals volume.img add
echo 0123456789abcdef > token
node a "services,metrics=127.0.0.1:9745,metrics_token=$here/token"
node b
mkdir a/private
lunfs quota b/private set --dir "$here/b/private" --limit 1M
lunfs fence set a reservation
lunfs fence set a reservation
lunfs service add a app --env KEY=hidden -- sh -c 'exec sleep 600' hidden
fails "no service" lunfs service rm a typo
lunfs status a
lunfs events --changes b | sed -n 's/.* user ann on \(.*\) ran: lunfs /\1 /p' | diff - <(printf '%s\n' \
    "$(uname -n) label volume.img offline" \
    "$(uname -n) journals volume.img add" \
    "b quota b/private set --dir $here/b/private --limit 1M" \
    "a fence set a reservation" \
    "a fence set a reservation" \
    "a service add a app --env ... -- ...")
page() { curl -s --noproxy '*' "$@" http://127.0.0.1:9745/status.json; }
soon says "lunfs quota b/private" page -H "Authorization: Bearer $(< token)"
says "ran: lunfs quota" page
lacks "private|user ann" page
for name in a b; do lunfs umount $name; done
lunfs fsck -n volume.img
