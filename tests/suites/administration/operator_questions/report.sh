# shellcheck shell=bash
# Checks the bug report of a running and of a hung mount.

set -eu
echo "/dev/none /none lunfs metrics_token=hidden,fence=agent:fence_pve,password=hidden 0 0" > fstab
echo '/dev/typo /typo lunfs fence="agent=fence_pve,password=hidden" 0 0' >> fstab
node a services
echo hidden > a/file
fails hidden lunfs service add a app --env KEY=hidden -- sh -c 'echo hidden; exit 1'
says hidden lunfs status a
lunfs report > report.txt
for text in "$(uname -r)" "service app has failed" "node a joined" "fstab: /dev/none" "dead_after=120"; do
    says "$text" cat report.txt
done
lacks hidden cat report.txt
daemon=$(grep -oh '"pid":[0-9]*' /run/lunfs/*.json | cut -d: -f2)
kill -STOP "$daemon"
lunfs report > report.txt
kill -CONT "$daemon"
says "UNKNOWN" cat report.txt
says "node a joined" cat report.txt
lunfs umount a
