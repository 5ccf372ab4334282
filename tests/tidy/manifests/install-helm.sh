#!/usr/bin/env bash
# Installs conda-forge's build of helm for Linux on x86-64 into target/helm (60 MB). Does nothing if it is already there.
# Needs curl, python3 and zstd.
set -euo pipefail
cd "$(dirname "$0")/../../.."

package=kubernetes-helm-4.2.0-h519d9b9_0
sha256=3ffe57d53a8e727ac8c896efad0c2cd334bda2aa9d79332a0b63beccbbff693b
folder=target/helm
# installed.txt names the package that was installed. It is written last.
grep -qsxF "$package" "$folder/installed.txt" && exit

rm -rf "$folder"
mkdir -p "$folder"
cd "$folder"
curl --fail --silent --show-error --location --retry 3 --output package.zip "https://conda.anaconda.org/conda-forge/linux-64/$package.conda"
echo "$sha256  package.zip" | sha256sum --check --quiet
python3 -m zipfile --extract package.zip package
tar --extract --zstd --strip-components=1 --file "package/pkg-$package.tar.zst" bin/helm
rm -r package package.zip
echo "$package" >installed.txt
