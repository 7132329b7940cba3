# shellcheck shell=bash disable=SC2154 # run sets here and top.
# Builds the cases of dockerfiles.txt with DVS and with Docker's BuildKit, and compares the results.
# $DVS_TEST_CASES selects cases by a pattern.
# shellcheck source=/dev/null
. "$here/dockerd.sh"

mkdir -p base/{dev,proc,sys}
make_base
load base
eventually docker info
docker load -q <base.tar >/dev/null

mkdir -p context/{src/{deep/er,docs},empty,private,overlay/{link,tmp,srv/old},odd,jars} packed/{tmp,home/app,link,srv,new/deep}
cd context || exit
for file in a b .hidden src/{a.c,b.c,notes.md,deep/{c.c,er/d.c},docs/guide.md} private/key overlay/{link/library,tmp/file,srv/old/file} \
    odd/{'with space','[0].txt',\$dollar,'!bang',é,'1+2.bin'} jars/app{,-plain}.jar tool attributed; do
    echo "$file" >"$file"
done
chmod 700 private && chmod 600 private/key && chmod 4755 tool && chown -R 7:8 private b
mkdir links special
ln -s ../a links/file && ln -s ../src links/folder && ln -s /a links/absolute && ln -s nowhere links/dangling && ln -s ../../../a links/up
echo twin >special/one && ln special/one special/two && mkfifo special/fifo
python3 -c 'import os; os.setxattr("attributed", "user.note", b"value")'
cc -static -x c -o attribute - <<'END'
#include <stdio.h>
#include <sys/xattr.h>
/* attribute FILE NAME: prints the length of an extended attribute, or -1. */
int main(int count, char **words) { return count != 3 || printf("%zd\n", getxattr(words[1], words[2], NULL, 0)) < 0; }
END
cd ../packed || exit
for file in tmp/a home/app/b link/c srv/old new/deep/d; do echo "$file" >"$file"; done
chmod 750 new && chmod 700 . && ln new/deep/d new/twin && ln -s deep/d new/link
cp /bin/busybox grep
# CAP_DAC_OVERRIDE and CAP_FOWNER, whose bits make the byte of a line end.
python3 -c 'import os; os.setxattr("grep", "security.capability", b"\1\0\0\2\n" + bytes(15))'
cp -a grep ../context/capable
python3 -c 'import os; os.setxattr("new/twin", "user.lines", b"a\n\nb\n")'
pack() { tar -caf "../context/$1" --owner 5 --group 6 --mtime 2001-02-03 "${@:2}"; }
for name in new.tar{,.gz,.xz} renamed.tgz; do pack "$name" new; done
mv ../context/renamed.tgz ../context/renamed.bin
pack implied.tar tmp/a home/app/b link/c new/deep/d
pack listed.tar tmp home link
pack top.tar --no-recursion . tmp/a
pack over-folder.tar srv/old
pack v7.tar --format v7 new
pack attributes.tar --xattrs --xattrs-include '*' grep new
pack long.tar --format pax --transform "s|tmp/a|$(printf %0120d 0)/two\nlines|" tmp/a
pack nothing.tar -T /dev/null
gzip <tmp/a >../context/plain.gz
cd ..
find context -exec touch -hd 2010-01-01 {} +
echo hidden-value >secret
busybox httpd -f -p 127.0.0.1:8000 -h context &
echo index >context/src/index.html
serve_repository
eventually curl -s localhost:8000

python3 "$here/buildkit.py" "$here/dockerfiles.txt" "${DVS_TEST_CASES:-}"
