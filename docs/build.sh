#!/usr/bin/env bash
# Builds the book from the Markdown files of the repository into target/book, and fails on warnings. docs/SUMMARY.md lists the pages.
#
# Without mdbook in the PATH, the script takes that of Debian 14 with its libraries into target/ci-tools, and runs it in a root folder of its own.
set -euo pipefail
cd "$(dirname "$0")/.."
root=$PWD/target/ci-tools/mdbook

install_mdbook() {
    local lists=$root/lists source options
    mkdir -p "$lists/partial" "$root/cache/archives/partial"
    source=$(apt-get indextargets --format '$(REPO_URI)' "Identifier: Packages" "Component: main" | head -1)
    echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $source forky main" >"$root/sources.list"
    # Package lists of their own, so that the packages of this machine stay as they are.
    options=(-qq -o "Dir::Etc::sourcelist=$root/sources.list" -o Dir::Etc::sourceparts=/dev/null -o "Dir::State::lists=$lists"
        -o "Dir::Cache=$root/cache" -o Acquire::Languages=none -o Acquire::IndexTargets::deb::DEP-11::DefaultEnabled=false
        -o APT::Sandbox::User=)
    apt-get "${options[@]}" update
    (cd "$root" && apt-get "${options[@]}" download mdbook libc6 libgcc-s1 node-fortawesome-fontawesome-free)
    for package in "$root"/*.deb; do dpkg-deb --extract "$package" "$root"; done
    ln -sfn usr/lib "$root/lib"
    ln -sfn usr/lib64 "$root/lib64"
    rm -r "$lists" "$root"/*.deb
}

if command -v mdbook >/dev/null; then
    book=$PWD/target/book-source
    mdbook=(mdbook build "$book")
else
    [ -e "$root/lib64" ] || install_mdbook || { echo "docs/build.sh: can't install mdbook" >&2; exit 1; }
    book=$root/book
    mdbook=(unshare --user --map-root-user --root="$root" mdbook build /book)
fi

# The pages and the files that they link to are in the same folders as in the repository, so that all links work.
rm -rf "$book" target/book
mkdir -p "$book/pages"
git ls-files --cached --others --exclude-standard -z -- '*.md' LICENSE docs deploy examples 'clients/*/examples/*' proto/proto \
    | xargs -0 cp --parents --target-directory "$book/pages"
sed -E 's#\]\(\.\./#](#; t; s#\]\(#](docs/#' docs/SUMMARY.md >"$book/pages/SUMMARY.md"
cp docs/book.toml docs/book.css "$book"

output=$("${mdbook[@]}" 2>&1) && ! grep -qE 'WARN|ERROR' <<<"$output" || { echo "$output" >&2; exit 1; }
mv "$book/book" target/book
echo "target/book/index.html"
