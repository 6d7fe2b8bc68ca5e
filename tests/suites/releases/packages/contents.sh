# shellcheck shell=bash
# Builds the three packages and compares their files.

set -eu

# The prelude sets these.
: "${here:?}" "${lunfs:?}" "${source:?}"

"$source/packaging/build" --binary "$lunfs" --out out 2> said || { cat said; exit 1; }
grep -E "the program (is static|needs glibc 2)" said
dpkg-deb --extract out/*.deb deb
# Some distributions link /usr/sbin to bin.
mkdir -p tar/usr/bin
ln -s bin tar/usr/sbin
tar -x -f out/*.tar.gz -C tar --strip-components 1
test -L tar/usr/sbin
rm tar/usr/sbin
mv tar/usr/bin tar/usr/sbin
diff -r --no-dereference deb tar
diff <(cd deb; find . ! -type d | cut -c2- | sort) \
     <(rpm --dbpath "$here/db" -qp --qf '[%{FILEMODES:perms} %{FILENAMES}\n]' out/*.rpm |
       sed -n 's/^[^d][^ ]* //p' | sort)
lintian --allow-root --fail-on error out/*.deb
for name in mkfs mount umount fsck; do
    deb/usr/sbin/$name.lunfs --version
    test -s deb/usr/share/man/man8/$name.lunfs.8.gz
done
test -z "$(find deb -xtype l)"
test -s deb/usr/share/bash-completion/completions/lunfs
zgrep -q EXAMPLES deb/usr/share/man/man8/lunfs-service.8.gz
test -s deb/usr/lib/systemd/system/lunfs-scrub@.timer
test -s deb/usr/share/doc/lunfs/manual/README.md
find deb/usr/share/doc -name '*.md' | while read -r page; do
    { grep -oP '\]\(\K(?!https?:)[^)#]+' "$page" || true; } | while read -r link; do test -e "${page%/*}/$link"; done
done
xmllint --noout deb/usr/lib/firewalld/services/lunfs.xml
