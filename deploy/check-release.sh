#!/usr/bin/env bash
# Installs each file of a release in a clean system, and runs `prefixd demo --once` there. The chart is only rendered.
#
#   deploy/check-release.sh [DIRECTORY]      default: target/release-files; needs Debian and root
set -euo pipefail
files=$(realpath "${1:-$(dirname "$0")/../target/release-files}")
cd "$(dirname "$0")/.."
PATH=$PATH:$PWD/target/ci-tools/bin
name=$(basename "$files"/*-image.tar -image.tar)
version=${name#prefixd-}
version=${version%-linux-*}
# A minimal Debian with Python. It is kept for the next run.
system=target/clean-debian.tar
work=$(mktemp -d)
trap 'rm -rf --one-file-system "$work"' EXIT

# Runs a command with no network but loopback. Its processes and mounts end with it.
isolated() {
    unshare --net --pid --fork --kill-child --mount-proc sh -ec 'ip link set lo up; "$@"' sh "$@"
}

# Runs an installation command and the demo in a new copy of the system.
check_installation() {
    local root=$work/root
    echo "== $1"
    mkdir "$root"
    tar --extract --file "$system" --directory "$root"
    cp --recursive "$files" "$root/release"
    isolated env -i HOME=/root PATH=/opt/venv/bin:/usr/local/bin:/usr/sbin:/usr/bin chroot "$root" sh -ec "
        mount -t proc proc /proc
        cd /release
        $1
        cmp $name \$(command -v prefixd)
        prefixd demo --once"
    rm -rf --one-file-system "$root"
}

echo "== checksums"
(cd "$files" && sha256sum --check SHA256SUMS)

.ci/install binutils buildah iproute2 mmdebstrap util-linux
if [ ! -e "$system" ]; then
    mmdebstrap --quiet --variant=apt --include=mount,python3-venv bookworm "$work/system.tar"
    install -D --mode=644 "$work/system.tar" "$system"
fi
check_installation "install $name /usr/local/bin/prefixd"
check_installation "python3 -m venv /opt/venv; pip install --no-index ./*.whl"
check_installation "apt-get install --yes --no-install-recommends -o Dpkg::Use-Pty=0 ./*.deb"

echo "== image"
buildah=(buildah --root "$work/storage" --runroot "$work/run" --storage-driver vfs)
container=$("${buildah[@]}" from --quiet "docker-archive:$files/$name-image.tar")
cmp "$files/$name" "$("${buildah[@]}" mount "$container")/usr/local/bin/prefixd"
isolated "${buildah[@]}" run --isolation chroot "$container" -- /usr/local/bin/prefixd demo --once

echo "== debug information"
tar --extract --file "$files/$name-debug.tar.gz" --directory "$work"
test -s "$work/prefixd.dwp"
readelf --section-headers "$work/prefixd" | grep debug_line
strip --strip-debug "$work/prefixd"
cmp "$files/$name" "$work/prefixd"

if [ "$(uname -m)" = x86_64 ]; then
    echo "== chart"
    .ci/install helm
    values=(--set image.registry=registry.example --set pools.llama.selector.app=vllm-llama)
    helm lint "$files/prefixd-$version.tgz" "${values[@]}"
    helm template router "$files/prefixd-$version.tgz" "${values[@]}" | grep "registry.example/prefixd:$version"
fi
echo "All files of version $version have passed."
