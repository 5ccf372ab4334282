#!/usr/bin/env bash
# Builds the files of a release for the architecture of this machine, in target/release-files, and checks them.
# docs/install.md describes the files. Needs Debian, root and the Rust toolchain. Nothing is published.
set -euo pipefail
cd "$(dirname "$0")/.."
umask 022
CARGO_TARGET_DIR=$(realpath --canonicalize-missing target)
export CARGO_TARGET_DIR
PATH=$CARGO_TARGET_DIR/maturin/bin:$PATH:$CARGO_TARGET_DIR/ci-tools/bin
architecture=$(uname -m)
triple=$architecture-unknown-linux-gnu
built=$CARGO_TARGET_DIR/$triple/dist
files=$CARGO_TARGET_DIR/release-files
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

echo "== tools"
.ci/install binutils buildah ca-certificates python3-venv
[ -x "$CARGO_TARGET_DIR/maturin/bin/pip" ] || python3 -m venv "$CARGO_TARGET_DIR/maturin"
pip install --quiet --disable-pip-version-check --requirement deploy/wheel/requirements.txt

echo "== third-party licenses"
licenses=$work/THIRD-PARTY-LICENSES
deploy/licenses.py "$triple" >"$licenses"

echo "== binary"
# This is the only compilation. Zig links against glibc 2.17, whatever the version on this machine.
(cd deploy/wheel && maturin build --profile dist --zig --target "$triple" --compatibility manylinux2014 --out "$work")
version=$("$built/prefixd" --version | cut -d' ' -f2)
binary=$files/prefixd-$version-linux-$architecture
rm -rf "$files"
mkdir "$files"
# The symbol table stays, so that backtraces and profiles have function names.
strip --strip-debug -o "$binary" "$built/prefixd"
cat LICENSE "$licenses" >"$binary-licenses.txt"

echo "== debug information"
tar --create --gzip --file "$binary-debug.tar.gz" --directory "$built" prefixd prefixd.dwp

echo "== wheel and bill of materials"
wheel unpack --dest "$work" "$work"/*.whl
unpacked=$(echo "$work"/prefixd_bin-*/)
metadata=$(echo "$unpacked"*.dist-info)
install --mode=755 "$binary" "$unpacked"*.data/scripts/prefixd
install -D --mode=644 --target-directory="$metadata/licenses" LICENSE "$licenses"
# maturin has run cargo-cyclonedx, which identifies the crates of the workspace by their paths on this machine.
sed --in-place "s|file://$(pwd -P)|file:///prefixd|g" "$metadata/sboms/prefixd.cyclonedx.json"
cp "$metadata/sboms/prefixd.cyclonedx.json" "$binary.cdx.json"
wheel pack --dest-dir "$files" "$unpacked"

echo "== Debian package"
package=$(deploy/debian/build.sh "$binary" "$licenses")
mv "$package" "$files"

deploy/check-image.sh "$binary" "$binary-image.tar" "$licenses"

# One chart serves all architectures.
if [ "$architecture" = x86_64 ]; then
    echo "== chart"
    .ci/install helm
    helm package deploy/statefulset --destination "$files"
fi

(cd "$files" && sha256sum -- *) >"$work/SHA256SUMS"
mv "$work/SHA256SUMS" "$files"
ls -lh "$files"
deploy/check-release.sh "$files"
