# shellcheck shell=bash
# The second step of the registration Job. It moves certificates/ into the Secret, and never replaces
# keys there. Requests and responses contain keys, so they must reach no log and no command line.
shopt -s inherit_errexit

fail() {
    echo "$*" >&2
    exit 1
}

# usage: request METHOD [BODY]
# Prints the response. The image has no HTTP client, so OpenSSL opens the connection.
request() {
    local host=kubernetes.default.svc body="${2:-}" response
    response="$({
        printf '%s\r\n' "$1 /api/v1/namespaces/$NAMESPACE/secrets/$SECRET?pretty=false HTTP/1.0" \
            "Host: $host" "Authorization: Bearer $(</api/token)" \
            "Content-Type: application/merge-patch+json" "Content-Length: ${#body}" ""
        printf %s "$body"
    } | timeout 60 openssl s_client -quiet -connect "$host:443" -CAfile /api/ca.crt \
        -verify_hostname "$host" -verify_return_error -verify_quiet)" || true
    local status="${response%%$'\r'*}"
    [[ "$status" = "HTTP/1."?" 200 "* ]] || fail "$1 of the Secret $SECRET failed: ${status:-no response}"
    printf %s "$response"
}

secret="$(request GET)"
if [[ "$secret" != *'"nodekeystore.json":'* ]]; then
    [ -e certificates/nodekeystore.json ] ||
        fail "the node was registered, but the Secret $SECRET has no keys; restore it from your backup"
    data=
    for file in certificates/*; do
        data+=",\"${file##*/}\":\"$(base64 -w 0 "$file")\""
    done
    # With the version, the request fails if the Secret has changed since it was read.
    [[ "$secret" =~ \"resourceVersion\":\"[^\"]+\" ]] || fail "the Secret $SECRET has no version"
    secret="$(request PATCH "{\"metadata\":{${BASH_REMATCH[0]}},\"data\":{${data#,}}}")"
fi

# This file prevents a second identity if the Secret is lost.
touch registered
sync .
if [ -e certificates/nodekeystore.json ]; then
    [[ "$secret" = *"$(base64 -w 0 certificates/nodekeystore.json)"* ]] ||
        fail "the Secret $SECRET has other keys than this registration, whose keys remain on its volume"
    rm -r certificates
fi
echo "The keys are in the Secret $SECRET. Back it up."
