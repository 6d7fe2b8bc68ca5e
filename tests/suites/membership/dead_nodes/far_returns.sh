# shellcheck shell=bash
# Usage: far_returns.sh LUNFS IMAGE MACHINE_ID MOUNTPOINT STOPPED_FILE RESUME_FILE

set -e
[ ! -e /etc/machine-id ] || mount --bind "$3" /etc/machine-id
"$1" mount -o node=far "$2" "$4"
echo before > "$4/far"
sync "$4/far" "$4"
# This process keeps the file open, because one that ends while the daemon is stopped would wait for it.
exec 5< "$4/far"
sleep 1000 <&5 5<&- &
user=$!
exec 5<&-
mapfile -t daemons < <(pgrep -f -- "node=far $2 $4 --detached")
[ ${#daemons[@]} = 2 ]
kill -STOP "${daemons[@]}"
touch "$5"
until [ -e "$6" ]; do sleep 0.05; done
kill -CONT "${daemons[@]}"
until [ "$text" = after ]; do
    [ "$text" != before ] || { echo "a stale answer"; exit 1; }
    text=$(cat "$4/far" 2>/dev/null || true)
done
[ "$(cat "/proc/$user/fd/0")" = after ] || { echo "the open file has not survived"; exit 1; }
kill "$user"
echo again > "$4/again"
"$1" umount "$4"
