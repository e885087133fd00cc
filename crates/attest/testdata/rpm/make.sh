#!/bin/sh
# Writes the three databases in this directory. Needs Debian's rpm, db5.3-util and python3.
# All hold the same 30 packages: enough for a tree of pages, and one with overflow pages.
set -eu
out=$(cd "$(dirname "$0")" && pwd)
work=$(mktemp -d)
trap 'rm -r "$work"' EXIT
cd "$work"
{
    printf 'Name: acme\nEpoch: 2\nVersion: 1.4\nRelease: 3.el9\nLicense: MIT\nSummary: -\nBuildArch: noarch\nAutoReq: no\n'
    printf '%%description\n%%install\nmkdir -p %%{buildroot}/usr/lib/python3.9\ncd %%{buildroot}/usr/lib/python3.9\n'
    printf 'touch acme.egg-info $(seq 200)\n%%files\n/usr/lib/python3.9\n'
    for n in $(seq 29); do
        printf '%%package part%s\nSummary: -\n%%description part%s\n%%files part%s\n' "$n" "$n" "$n"
    done
} > acme.spec
rpmbuild --quiet -bb -D "_topdir $work" -D '_buildhost example' -D '__os_install_post %{nil}' acme.spec
rpm -D '_db_backend sqlite' --dbpath "$work/sqlite" --justdb --noplugins --nodeps -i RPMS/noarch/*.rpm
# Debian's rpm writes neither of the other formats. The suite `judges` has syft read all three.
python3 - <<'END' > Packages.db
import sqlite3, struct, sys, zlib
slots, blobs = struct.pack("<4s7I", b"RpmP", 0, 1, 1, 31, 0, 0, 0), b""
for number, header in sqlite3.connect("sqlite/rpmdb.sqlite").execute("select * from Packages"):
    blob = struct.pack("<4s3I", b"BlbS", number, 1, len(header)) + header
    blob += bytes(-(len(blob) + 12) % 16)
    blob += struct.pack("<2I4s", zlib.adler32(blob), len(header), b"BlbE")
    slots += struct.pack("<4s3I", b"Slot", number, (4096 + len(blobs)) // 16, len(blob) // 16)
    blobs += blob
sys.stdout.buffer.write((slots + (b"Slot" + bytes(12)) * 256)[:4096] + blobs)
END
python3 - <<'END' | db5.3_load Packages
import sqlite3
print("VERSION=3\nformat=bytevalue\ntype=hash\ndb_pagesize=4096\nHEADER=END\n 00000000\n 1e000000")
for number, blob in sqlite3.connect("sqlite/rpmdb.sqlite").execute("select * from Packages"):
    print("", number.to_bytes(4, "little").hex() + "\n", blob.hex())
print("DATA=END")
END
for file in sqlite/rpmdb.sqlite Packages.db Packages; do
    gzip -9n < "$file" > "$out/$(basename "$file").gz"
done
