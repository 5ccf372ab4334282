#!/usr/bin/env bash
# Builds the files of a release for the architecture of this machine, in target/release-files: a static binary, its debug information,
# a wheel, a Debian package, a container image, and their checksums. Needs Debian, root and rustup.
set -euo pipefail
cd "$(dirname "$0")/.."
target=$(uname -m)-unknown-linux-musl
files=target/release-files

.ci/install buildah musl-tools python3-venv
rustup target add "$target"
cargo build --profile dist --locked --bin prefixd --target "$target"
built=target/$target/dist
version=$("$built/prefixd" --version | cut -d' ' -f2)
name=prefixd-$version-linux-$(uname -m)

rm -rf "$files"
install -D --mode=755 --strip "$built/prefixd" "$files/$name"
cp "$built/prefixd.dwp" "$files/$name.dwp"
cp "$(deploy/debian/build.sh "$files/$name")" "$files"
deploy/check-image.sh "$files/$name" "$files/$name-image.tar"
# The static binary runs with any C library.
wheel=$(deploy/wheel/build.sh --target "$target" --compatibility manylinux2014 musllinux_1_2)
cp "$wheel" "$files"
(cd "$files" && sha256sum -- * >SHA256SUMS)
ls -l "$files"
