#!/bin/bash
# Windows's Python, as install.sh has put it into $WINE_DIR. Run it within offline.sh.
set -euo pipefail
routes=$(ip route; ip -6 route)
if [ -n "$routes" ]; then
    echo "Wine runs only without a route out; start it through tests/windows/offline.sh" >&2
    exit 2
fi
ulimit -f 524288  # in kB: a runaway log must not fill the disk
export WINEPREFIX=$WINE_DIR/prefix XDG_RUNTIME_DIR=$WINE_DIR WINEDEBUG=-all LANG=C.UTF-8
export WINEPATH="Z:$WINE_DIR/py;Z:$WINE_DIR/py/Library/bin;Z:/usr/x86_64-w64-mingw32/lib"
# Wine installs no add-ons, and uses Microsoft's C runtime, which comes with Python.
export WINEDLLOVERRIDES='mscoree,mshtml,winemenubuilder.exe,winedbg.exe=;ucrtbase,msvcp140,vcruntime140,vcruntime140_1=n,b'
export KMP_AFFINITY=disabled  # torch's OpenMP would make a call that Wine lacks
unset DISPLAY PYTHONDONTWRITEBYTECODE
exec unshare --mount sh -c \
    'mount --bind "$0/debian/usr" /usr && exec /usr/lib/wine/wine64 "$0/py/python.exe" "$@"' "$WINE_DIR" "$@"
