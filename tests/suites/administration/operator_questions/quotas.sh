# shellcheck shell=bash
# Checks the paths, metrics and export of quotas.

set -eu

# The prelude sets these.
: "${here:?}"

node a quota=on,quota_quantum=1,metrics=127.0.0.1:9745
odd=$'it\'s $(odd) 100%s\\\e[2J\351\n'
mkdir -p a/www a/home/ann/www a/home/bob "a/$odd"
in_dir() { (cd "$1" && "${@:2}"); }
for path in ./www www . ../bob; do
    fails "could mean" in_dir a/home/ann lunfs quota "$here/a" set --dir $path --limit 1M
done
fails "could mean" in_dir a/home/bob lunfs quota "$here/a" set --dir ./www --limit 1M
fails "could mean" lunfs quota a/home/ann set --dir /www --limit 1M
in_dir a/home/bob lunfs quota "$here/a" set --dir www --limit 1M
lunfs quota a set --dir "./$odd" --limit 2M --warn 1M
lunfs quota a set --user 33 --limit 3M
head -c 900K /dev/zero > a/www/site
metrics() { curl -s --noproxy '*' http://127.0.0.1:9745/metrics; }
soon says 'lunfs_quota_used_bytes.*kind="dir".* 9[0-9]{5}' metrics
says 'lunfs_quota_limit_bytes.*kind="user",id="33". 3145728' metrics
lacks www metrics
lunfs quota a export > limits
test "$(grep -ac '^limit -' limits)" = 3
lacks '[^ -~]' cat limits
tr '\n' '\r' < limits > cr
sed 's/$/\r/' limits > crlf
fails "has CR line ends" sh cr a
fails "has CR line ends" sh crlf a
lunfs umount a
lunfs mkfs -q -f -j 3 -J 8M volume.img
node a quota=on
mkdir a/www
fails "cannot open directory" sh limits a
mkdir "a/$odd"
sh limits a
lunfs quota a export | cmp - limits
lunfs umount a
