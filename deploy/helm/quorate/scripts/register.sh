# shellcheck shell=bash
# The first step of the registration Job. It leaves the key stores in certificates/.
if [ -e /keys/nodekeystore.json ] || [ -e registered ]; then
    echo "The node is already registered."
    exit
fi
echo "$NETWORK_ROOT" >/tmp/network-root.pem
# Process 1 ignores SIGTERM unless it has a handler.
trap 'kill $!; exit 143' TERM
quorate node register --network-root-truststore /tmp/network-root.pem &
wait $!
