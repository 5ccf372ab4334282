#!/usr/bin/env bash
# Builds the final stage of the Dockerfile around an existing binary and runs it, without a container engine and without a
# registry: buildah works in a chroot, and the base image is made from this machine's C library. Needs root and buildah.
# The build stage would take half an hour, so the script only checks that Cargo finds its files there.
#
#   deploy/check-image.sh [BINARY [ARCHIVE THIRD_PARTY_LICENSES]]      default: target/debug/prefixd
#
# ARCHIVE is written for `docker load` and `podman load`.
set -euo pipefail
cd "$(dirname "$0")/.."
binary=$(realpath "${1:-target/debug/prefixd}")
work=$(mktemp -d)
version=$("$binary" --version | cut -d' ' -f2)
# The full form of the name prefixd:VERSION. An archive contains this name too.
image=docker.io/library/prefixd:$version
base=localhost/prefixd-check-base:$$
store=(--root "$work/storage" --runroot "$work/run" --storage-driver vfs)
trap 'buildah "${store[@]}" rm --all >/dev/null 2>&1 || true; rm -rf "$work"' EXIT

echo "== sources of the build stage"
printf 'FROM scratch\nCOPY . .\n' >"$work/Dockerfile"
buildah "${store[@]}" build --quiet --isolation chroot --output "$work/sources" -f "$work/Dockerfile" . >/dev/null
# Unlike `cargo metadata`, this command rejects the same manifests as `cargo build`.
cargo fetch --quiet --locked --target host-tuple --manifest-path "$work/sources/Cargo.toml"
# Beside a binary, Cargo lists the files from which it was compiled.
if [ -e "$binary.d" ]; then
    for source in $(cut -d: -f2- "$binary.d" | xargs realpath --canonicalize-missing --relative-base=. | grep -Ev '^(/|target/)'); do
        [ -e "$work/sources/$source" ] || { echo ".dockerignore excludes $source" >&2; exit 1; }
    done
fi

echo "== base image from the C library of this machine"
mkdir -p "$work/base" "$work/build/out/data"
# A static binary has no libraries.
{ ldd "$binary" 2>/dev/null || true; } | { grep -o '/[^ ]*' || true; } | while read -r library; do
    # The image has no ld.so.cache, so the library of a compiler that is installed elsewhere moves to a default folder.
    [[ $library == /lib* || $library == /usr/lib* ]] && destination=$library || destination=/usr/lib/${library##*/}
    install -D "$(realpath "$library")" "$work/base$destination"
done
install -d --mode=1777 "$work/base/tmp"
if [ -n "${2-}" ]; then
    # Only the public authorities: the bundle in /etc/ssl may include private authorities of this machine.
    mkdir -p "$work/base/etc/ssl/certs" "$work/base/var/lib/dpkg/status.d"
    awk 1 /usr/share/ca-certificates/mozilla/*.crt >"$work/base/etc/ssl/certs/ca-certificates.crt"
    # Vulnerability scanners read the versions of the system and its packages.
    cp --parents /etc/os-release /usr/share/common-licenses/{LGPL-2.1,MPL-2.0} "$work/base"
    for package in libc6 ca-certificates; do
        dpkg --status "$package" >"$work/base/var/lib/dpkg/status.d/$package"
        cp --parents "/usr/share/doc/$package/copyright" "$work/base"
    done
    cp "$3" "$work/base"
fi
container=$(buildah "${store[@]}" from scratch)
buildah "${store[@]}" copy --quiet "$container" "$work/base" / >/dev/null
buildah "${store[@]}" commit --quiet "$container" "$base" >/dev/null

echo "== final stage of deploy/Dockerfile"
cp "$binary" "$work/build/out/prefixd"
buildah "${store[@]}" build --quiet --isolation chroot --pull-never --target image --build-arg "BASE_IMAGE=$base" \
    --build-context "build=$work/build" -f deploy/Dockerfile -t "$image" . >/dev/null

echo "== the image's own settings are accepted"
container=$(buildah "${store[@]}" from --pull-never "$image")
buildah "${store[@]}" run --isolation chroot "$container" -- /usr/local/bin/prefixd serve --check >/dev/null
buildah "${store[@]}" inspect --type image --format '{{.OCIv1.Config.User}} {{.OCIv1.Config.Entrypoint}} {{println .OCIv1.Config.Cmd}}' "$image"
if [ -n "${2-}" ]; then
    buildah "${store[@]}" push --quiet "$image" "docker-archive:$2"
fi
