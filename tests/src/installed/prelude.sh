# shellcheck shell=bash
# Lets the script that follows change /usr/sbin and /usr/local. Arguments: DIRECTORY LUNFS

set -euxo pipefail
# shellcheck disable=SC2034 # The script that follows uses lunfs.
here=$1 lunfs=$2
mkdir -p "$here"/{sbin,local,mnt,prefix}
mount --make-rprivate /
for pair in /usr/sbin:sbin /usr/local:local; do
    # A folder of links to everything that is there now, except an installed lunfs.
    from=${pair%%:*} to=$here/${pair##*:}
    mkdir "$to.below"; mount --bind "$from" "$to.below"
    for file in "$to.below"/*; do ln -s "$file" "$to/$(basename "$file")"; done
    rm -f "$to"/*lunfs
    mount --bind "$to" "$from"
done
cd "$here"
trap 'umount -l "$here/mnt" 2>/dev/null || true' EXIT
