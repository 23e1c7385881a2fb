#!/bin/bash
# install.sh PYTHON DIR PACKAGE...: unpacks Wine 10, Windows's Python and the packages into DIR.
# For Debian 12 on x86-64, from the root of the clone. Nothing is installed outside DIR.
set -euo pipefail
python=$1; dir=$(realpath -m "$2"); shift 2
sources=/etc/apt/sources.list.d/debian.sources
if [ "$(id -u) $(uname -m)" != "0 x86_64" ] || [ ! -f $sources ] || ! hash micromamba ip; then
    echo "the tests under Wine need root on Debian for x86-64, with micromamba and iproute2" >&2
    exit 1
fi

if [ ! -d "$dir/debian" ]; then  # from Debian 13, since pydantic does not load under Wine 8
    apt=$dir/apt
    mkdir -p "$apt"/{lists,archives}/partial; : >"$apt/status"
    sed "/^$/q; s/^Suites:.*/Suites: trixie/" $sources >"$apt/own.sources"
    own=(-qq -o Dir::Cache="$apt" -o Dir::State="$apt" -o Dir::State::status="$apt/status"
        -o Dir::Etc::SourceList="$apt/own.sources" -o Dir::Etc::SourceParts=-)
    apt-get "${own[@]}" update
    apt-get "${own[@]}" install -y --download-only --no-install-recommends wine wine64 coreutils dash libc-bin
    for deb in "$apt"/archives/*.deb; do dpkg-deb -x "$deb" "$apt/root"; done
    cp "$apt"/root/usr/{x86_64-w64-mingw32/lib/zlib1.dll,lib/x86_64-linux-gnu/wine/x86_64-windows}
    mv "$apt/root" "$dir/debian"
fi

rm -rf "$dir"/{apt,py,torch}
CONDA_OVERRIDE_WIN=10 micromamba create -q -y --no-pyc -r "$dir/mamba" -p "$dir/py" \
    --platform win-64 -c conda-forge python=3.14
rm -rf "$dir"/{mamba,py/lib}  # Wine would take lib for Lib

wheels() {
    "$python" -m pip install -q --disable-pip-version-check --no-warn-conflicts --no-compile --upgrade \
        --platform win_amd64 --python-version 3.14 --only-binary :all: -c constraints.txt --target "$@"
}
# pip evaluates markers for Linux, so it would miss two packages of Windows, and add CUDA to torch.
site=$dir/py/Lib/site-packages
wheels "$site" "$@" colorama tzdata
rm -r "$site/p2pfl"
echo "Z:$PWD" >"$site/clone.pth"
# The workflow's Windows job has no torch, so it is kept off the default path.
wheels "$dir/torch" --no-deps torch fsspec jinja2 markupsafe mpmath sympy
