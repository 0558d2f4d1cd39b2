#!/usr/bin/env bash
# Version: obstore 0.11.1.
#
# Behavior: creating a store raises an error on a system without CA certificates, such as a minimal image, even if the
# endpoint uses plain HTTP. No request is sent.
#
# Output seen:
#   GenericError, names the certificates: True
#
# Needs uv.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
uv venv --quiet env
uv pip install --quiet --python env obstore==0.11.1
mkdir empty
SSL_CERT_FILE=/dev/null SSL_CERT_DIR=empty env/bin/python - <<'PYTHON' | tee output
from obstore.store import S3Store

try:
    S3Store("bucket", endpoint="http://127.0.0.1:9000", client_options={"allow_http": True})
except Exception as error:
    print(f"{type(error).__name__}, names the certificates:", "No CA certificates" in str(error))
PYTHON
diff output - <<'EXPECTED'
GenericError, names the certificates: True
EXPECTED
