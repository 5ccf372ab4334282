#!/usr/bin/env bash
# Builds a Debian package with the binary, its systemd unit, man pages and completions.
#
#   deploy/debian/build.sh [BINARY]      default: a build with the profile `dist`
#
# The package is written to target/debian.
set -euo pipefail
cd "$(dirname "$0")/../.."
if [ $# -eq 0 ]; then
    cargo build --profile dist --locked --bin prefixd
fi
binary=${1:-target/dist/prefixd}
version=$("$binary" --version | cut -d' ' -f2)
architecture=$(dpkg --print-architecture)
# The C library that the binary was linked with, or a later one. A static binary needs none.
depends=
if readelf --dynamic "$binary" | grep --quiet NEEDED; then
    depends="Depends: libc6 (>= $(dpkg-query --showformat='${Version}' --show libc6 | cut -d- -f1)), libgcc-s1"$'\n'
fi

root=$(mktemp -d)
trap 'rm -rf "$root"' EXIT
install -D --mode=755 --strip "$binary" "$root/usr/bin/prefixd"
install -D --mode=644 --target-directory="$root/usr/lib/systemd/system" deploy/debian/prefixd.service
install -D --mode=644 --target-directory="$root/etc/prefixd" deploy/debian/prefixd.toml
install -D --mode=644 LICENSE "$root/usr/share/doc/prefixd/copyright"
install -d "$root/usr/share/man/man1"
"$binary" generate man "$root/usr/share/man/man1"
gzip --best --no-name "$root"/usr/share/man/man1/*
for completions in bash:bash-completion/completions/prefixd zsh:zsh/vendor-completions/_prefixd fish:fish/vendor_completions.d/prefixd.fish; do
    file=$root/usr/share/${completions#*:}
    install -d "$(dirname "$file")"
    "$binary" generate completions "${completions%%:*}" >"$file"
done
install -D --mode=755 --target-directory="$root/DEBIAN" deploy/debian/postinst deploy/debian/prerm
echo /etc/prefixd/prefixd.toml >"$root/DEBIAN/conffiles"
cat >"$root/DEBIAN/control" <<CONTROL
Package: prefixd
Version: $version
Architecture: $architecture
Maintainer: prefixd maintainers <maintainers@prefixd.invalid>
${depends}Section: net
Priority: optional
Installed-Size: $(du --summarize --block-size=1K "$root" | cut -f1)
Description: index of which inference engine has a prompt's prefix cached
 Inference engines report which prompt prefixes their KV cache holds. LLM gateways ask for the engine that has most of a prompt.
CONTROL
mkdir -p target/debian
package=target/debian/prefixd_${version}_$architecture.deb
dpkg-deb --root-owner-group --build "$root" "$package" >/dev/null
echo "$package"
