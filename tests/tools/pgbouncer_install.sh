#!/bin/sh
# Unpacks the PgBouncer of Debian 13 into a directory, without root. Debian 12's is too old, and
# conda-forge has none. It runs with its own C library, so the machine's release does not matter.
set -eu
prefix=$1
mkdir -p "$prefix/apt/lists/partial"
cd "$prefix/apt"
apt() {
    apt-get -qq -o Debug::NoLocking=1 -o Dir::State::lists="$PWD/lists" -o Dir::Cache="$PWD" "$@"
}
apt update
mirror=$(apt indextargets --format '$(REPO_URI)' 'Label: Debian' | head -n 1)
echo "deb ${mirror:?apt has no Debian mirror; install PgBouncer 1.21 or newer on PATH, or set MESH_PGBOUNCER} trixie main" >sources.list
set -- -o Dir::Etc::SourceList="$PWD/sources.list" -o Dir::Etc::SourceParts=- -o Dir::State::status=/dev/null
apt "$@" update
apt "$@" download pgbouncer libaudit1 libc6 libcap-ng0 libcap2 libcares2 libevent-2.1-7t64 libpam0g \
    libssl3t64 libsystemd0 libzstd1 zlib1g
for package in *.deb; do dpkg --extract "$package" "$prefix"; done
cd "$prefix"
rm -r apt

libraries=$prefix/usr/lib/$(uname -m)-linux-gnu
cat >pgbouncer <<END
#!/bin/sh
exec "$libraries"/ld-linux-*.so.? --library-path "$libraries" "$prefix/usr/sbin/pgbouncer" "\$@"
END
chmod +x pgbouncer
