# shellcheck shell=bash
# Usage: make.sh DIRECTORY

set -eu
cd "$1"; umask 022
echo hello > file; chmod 640 file; chown 1000:2000 file; ln file other-name
touch -d '2021-02-03 04:05:06.123456789 UTC' file
mkdir dir dir/{a,b,c}; chmod 3775 dir; chown 7:8 dir
for number in $(seq 300); do : > "dir/a/a file with a long name, of which many make a directory large $number"; done
ln -s a/target link
mknod char c 4 70000; mknod block b 259 1048575; mkfifo fifo
python3 -c 'import socket; socket.socket(socket.AF_UNIX).bind("socket")'
touch -a -d '1901-12-13 20:45:52 UTC' fifo; touch -m -d '1969-12-31 23:59:59.999999999 UTC' fifo
touch -d '2446-05-10 22:38:55.5 UTC' char
head -c 30000 /dev/zero > data; truncate -s 5T sparse; echo x >> sparse
touch immutable append noatime sync; mkdir jdata topdir; touch whole; chattr +j whole; echo journaled > whole
for name in user.one trusted.two security.three; do
    touch "has $name"; setfattr -n $name -v "a value of $name" "has $name"
done
touch 'has user.large'; setfattr -n user.large -v "$(head -c 20000 /dev/zero | tr '\0' x)" 'has user.large'
touch 'has user.empty'; setfattr -n user.empty 'has user.empty'
cp /bin/true capable; setcap cap_net_raw+ep capable
touch listed; setfacl -m u:1001:rw,g:2001:r listed
mkdir inherits; setfacl -d -m u:1001:rwx,g:2001:rx inherits
chattr +i immutable; chattr +a append; chattr +A noatime; chattr +S sync; chattr +j jdata; chattr +T topdir
