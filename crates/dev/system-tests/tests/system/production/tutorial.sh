# usage: bash tutorial.sh PAGE PROGRAM DIRECTORY
#
# Runs the code blocks of the production network tutorial in order, with assertions between them.
# `tutorial.rs` starts this script in new mount, network and PID namespaces.
set -Eeuo pipefail

fail() {
    echo "FAILED: $*" >&2
    exit 1
}
trap 'echo "FAILED: $BASH_COMMAND" >&2' ERR

[ $$ = 1 ] || fail "this script creates users, so it must run in its own namespaces"
page="$(< "$1")"

# The accounts are created in a copy of /etc, which disappears with the mount namespace.
scratch="$3/scratch"
mkdir -m 0755 "$scratch" "$3/srv"
mount -t tmpfs tmpfs "$scratch"
mkdir -m 0755 "$scratch/bin"
touch "$scratch/bin/quorate"
mount --bind "$2" "$scratch/bin/quorate"
cp -a /etc "$scratch/etc"
mount --rbind "$scratch/bin" /usr/local/sbin
mount --bind "$scratch/etc" /etc
mount --bind "$3/srv" /srv
for directory in /var/log /var/spool; do mount -t tmpfs tmpfs $directory; done
export PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
# The host may have accounts with the tutorial's names.
sed -i -E '/^(rootca|netop|notary|alice|bob|carol|dave|erin|frank):/d' /etc/{passwd,shadow,group,gshadow}
ip link set lo up
cd /

# block HEADING: runs the page's next code block, which must be below HEADING.
block() {
    local text="${page%%$'```sh\n'*}"
    [[ $text != *$'\n## '* ]] || heading="${text##*$'\n## '}"
    [[ $heading == "$1"$'\n'* ]] || fail "the next code block is not below '$1'"
    page="${page#*$'```sh\n'}"
    echo "== $1 (${SECONDS} s)"
    eval "${page%%'```'*}"
}

equal() { [ "$2" = "$3" ] || fail "$1: got '$2', expected '$3'"; }

# refused REASON COMMAND...
refused() {
    local output
    if output="$("${@:2}" 2>&1)"; then fail "'${*:2}' succeeded: $output"; fi
    [[ $output == *"$1"* ]] || fail "'${*:2}' did not report '$1': $output"
}

millis() { date +%s%3N; }
pids() { cat /srv/{netop,notary,alice,bob,carol}/pid; }
has_more_payments() { [ "$(wc -l < "/srv/$1/payments")" -gt "$2" ]; }

payments_continue() {
    local payer
    for payer in alice bob dave; do
        retry has_more_payments $payer "$(wc -l < /srv/$payer/payments)"
    done
}

# admit USER PORT ROOT: adds a member that the page does not have. Dave pays it with cash whose
# backchain has Carol's signature and the first network parameters.
admit() {
    add_user "$1"
    configure "$1" "$2"
    register "$1" -t "/srv/public/$3.pem"
    run_as "$1" quorate database execute-migration
    start_node "$1"
    retry run_as dave quorate node ping "${1^}"
    run_as dave /srv/pay "$1" 70
    run_as "$1" /srv/pay bob 11
}

# Counts the P2P connections of Carol's process, in both directions, that the peer has not closed.
carols_connections() {
    ss -Htnp state established '( sport = :10040 or ( dport >= :10010 and dport <= :10050 ) )' |
        grep -c "pid=$(< /srv/carol/pid)," || true
}

# Counts the log lines that mention a revocation, except the errors of Alice's payments to Carol.
revocation_lines() { cat "/srv/$1"/logs/* | grep -v 'its certificate is revoked' | grep -ci revoked || true; }

is_cut_off() {
    local peer
    for peer in notary alice bob dave; do [ "$(revocation_lines $peer)" != 0 ] || return; done
    [ "$(carols_connections)" = 0 ]
}

check_isolation() {
    local users=("${members[@]}" netop rootca carol) owner other secret
    for owner in "${users[@]}"; do
        equal "files of other users in /srv/$owner" "$(find "/srv/$owner" ! -user "$owner")" ""
        run_as "$owner" cat "/srv/$owner/environment" > /dev/null
        for other in "${users[@]}"; do
            [ "$other" != "$owner" ] || continue
            refused "Permission denied" run_as "$other" cat "/srv/$owner/environment"
            refused "Permission denied" run_as "$other" ls "/srv/$owner"
        done
        for secret in $(sed -n 's/^export [A-Z_]*PASSWORD=//p' "/srv/$owner/environment"); do
            equal "files with a password of $owner" "$(grep -rlF "$secret" /srv)" "/srv/$owner/environment"
        done
    done
    for owner in "${members[@]}" netop; do
        equal "the owner of a process" "$(stat -c %U "/proc/$(< "/srv/$owner/pid")")" "$owner"
    done
    equal "files with the root's password" "$(grep -rlFf /srv/rootca/password /srv)" /srv/rootca/password
    equal "exchanged files" "$(ls -A /srv/public | xargs)" \
        "doorman.csr doorman.pem network-map.csr network-map.pem notary-info root-1.pem root-2.pem"
    equal "exchanged text outside certificates and CSRs" \
        "$(sed '/^-----BEGIN CERTIFICATE/,/^-----END CERTIFICATE/d' /srv/public/*.{csr,pem})" ""
}

block "Create the users"
block "Create the root CA"
block "Start the network services"
block "Register the members"
block "Start the nodes"
first_pids="$(pids)"
block "Make payments"
block "Add a fourth member"
retry test -e /srv/dave/payments
payments_continue

run_as alice quorate shell --output-format json 'run networkParameters' |
    jq -e '.parameters.maxTransactionSize > 500000'
block "Change the network parameters"
for user in notary bob carol dave; do
    retry parameters $user '.parameters.maxTransactionSize == 500000 and .update == null'
done
payments_continue

run_as carol quorate node ping
for user in notary alice bob dave; do run_as $user quorate node ping Carol; done
# A thief's node would not disconnect by itself, so Carol's node is suspended.
kill -STOP "$(< /srv/carol/pid)"
[ "$(carols_connections)" -ge 8 ] || fail "Carol is not connected to each peer in both directions"
block "Revoke a member"
revoked_at=$(millis)
until checked_at=$(millis) && is_cut_off; do
    ((checked_at - revoked_at < 5000)) || fail "Carol was not cut off within one polling interval"
    sleep 0.1
done
echo "Carol was cut off after $(($(millis) - revoked_at)) ms"
kill -CONT "$(< /srv/carol/pid)"
block "Revoke a member"
refused revoked run_as alice /srv/pay carol 1
refused "0 of" run_as carol quorate node ping
run_as carol quorate shell --output-format json 'flow start cash.Balance' |
    jq -e '.result[0].total == "5000.00"'
equal "process ids" "$(pids)" "$first_pids"
block "Revoke a member"

admit erin 10060 root-1
equal "Erin's revocations" \
    "$(curl -sSf http://127.0.0.1:10062/metrics | sed -n 's/^quorate_revoked_certificates //p')" 1
# Several polls have repeated the CRL by now.
for user in "${members[@]}" erin; do
    equal "revocations in the log of $user" "$(revocation_lines "$user")" 1
done
payments_continue

for step in trust signers renew remove; do
    earlier_pids="$(pids)"
    block "Rotate the root CA"
    [ $step != renew ] || equal "process ids after the renewal" "$(pids)" "$earlier_pids"
    payments_continue
done
for user in "${members[@]}"; do
    equal "roots of $user" "$(run_as "$user" quorate node trust list | grep -o 'Root CA .' | sort -u)" "Root CA 2"
done
admit frank 10070 root-2

# Erin has missed the rotation. Even when she trusts both roots, she is refused until she renews.
run_as erin quorate node trust add /srv/public/root-2.pem
stop erin
start_node erin
refused "0 of 1 succeeded" run_as erin quorate node ping Bob
register erin --renew
stop erin
start_node erin
retry run_as erin quorate node ping Bob
run_as erin /srv/pay bob 13
members+=(erin frank)

block "Check the balances"
for user in alice bob dave erin frank; do
    equal "balance of $user" "$(balance $user)" "$(expected $user)"
done
echo "$(cat /srv/*/payments | wc -l) payments were reconciled"
check_isolation
for user in "${members[@]}" netop; do
    # The page deletes the logs, so keep their warnings in the transcript.
    grep -rh --include='*.log' WARN "/srv/$user" | sed "s/^/$user: /" || true
    equal "errors in the log of $user" "$(grep -r --include='*.log' ERROR "/srv/$user" || true)" ""
done

block "Clean up"
[[ $page != *'```sh'* ]] || fail "the page has code blocks that were not run"
equal "remaining files" "$(ls -A /srv)" ""
