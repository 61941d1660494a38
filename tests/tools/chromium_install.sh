#!/bin/sh
# Unpacks Debian's Chromium and the libraries that this machine lacks into a directory, without root.
set -eu
prefix=$1
mkdir -p "$prefix/apt/lists/partial" "$prefix/apt/archives/partial"
apt() {
    apt-get -qq -o Debug::NoLocking=1 -o Dir::State::lists="$prefix/apt/lists" -o Dir::Cache="$prefix/apt" "$@"
}
apt update
apt install --download-only --reinstall --no-install-recommends chromium chromium-common fonts-dejavu-core
for package in "$prefix"/apt/archives/*.deb; do dpkg --extract "$package" "$prefix"; done
rm -r "$prefix/apt"

echo "<fontconfig><dir>$prefix/usr/share/fonts</dir><cachedir>$prefix/cache</cachedir></fontconfig>" >"$prefix/fonts.conf"
arch=$(uname -m)-linux-gnu
cat >"$prefix/chromium" <<END
#!/bin/sh
export LD_LIBRARY_PATH="$prefix/usr/lib/$arch:$prefix/lib/$arch:$prefix/usr/lib/$arch/pulseaudio"
export FONTCONFIG_FILE="$prefix/fonts.conf"
exec "$prefix/usr/lib/chromium/chromium" "\$@"
END
chmod +x "$prefix/chromium"
