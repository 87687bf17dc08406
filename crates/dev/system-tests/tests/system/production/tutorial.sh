# usage: bash tutorial.sh TUTORIALS PROGRAM DIRECTORY
#
# Runs the code blocks of the two production network tutorials in order, each as the users that its
# first line names. Between them are assertions, and a condition wherever the reader is told to wait.
# `tutorial.rs` starts this script in new mount, network and PID namespaces.
set -Eeuo pipefail

fail() {
    echo "FAILED: $*" >&2
    exit 1
}
trap 'echo "FAILED: $BASH_COMMAND" >&2' ERR

[ $$ = 1 ] || fail "this script creates users, so it must run in its own namespaces"
page="$(< "$1/production-network.md")"
second_page="$(< "$1/change-a-network.md")"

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
umask 022
cd /

# next_block HEADING: sets `code` and `users` from the page's next code block, which must be below HEADING.
next_block() {
    local text="${page%%$'```sh\n'*}" first_line
    [[ $text != *$'\n## '* ]] || heading="${text##*$'\n## '}"
    [[ $heading == "$1"$'\n'* ]] || fail "the next code block is not below '$1'"
    page="${page#*$'```sh\n'}"
    code="${page%%'```'*}"
    first_line="${code%%$'\n'*}"
    [[ $first_line == '# As '* ]] || fail "a code block below '$1' does not name its users"
    read -ra users <<< "$(sed 's/^# As //; s/,//g; s/ and / /' <<< "$first_line")"
    echo "== $1, as ${users[*]} (${SECONDS} s)"
}

# run_as USER COMMAND...: runs a command in the user's home directory, with the user's passwords.
run_as() { runuser -u "$1" -- bash -c 'cd && . ./.profile && exec "$@"' bash "${@:2}"; }

# enter USER CODE: runs code as in the user's terminal, and waits for a server that it starts or stops.
enter() {
    if [ "$1" = root ]; then
        bash -e -o pipefail -c "$2"
    elif [[ $2 == *'quorate node &'* ]]; then
        run_as "$1" bash -e -o pipefail -c "$2"$'\necho $! > pid'
        retry run_as "$1" quorate node health
    else
        run_as "$1" bash -e -o pipefail -c "$2"
        [[ $2 != *'quorate network serve'* ]] || retry curl -sSf http://127.0.0.1:10001/readyz
        [[ $2 != *'quorate node stop'* ]] || tail --pid "$(< "/srv/$1/pid")" -s 0.1 -f /dev/null
    fi
}

# block HEADING: runs the next code block for each of its users in turn.
block() {
    local user
    next_block "$1"
    for user in "${users[@]}"; do enter "$user" "$code"; done
}

# request_and_approve HEADING: runs two blocks. The users of the first wait for the second.
request_and_approve() {
    local user job jobs=()
    next_block "$1"
    for user in "${users[@]}"; do
        enter "$user" "$code" &
        jobs+=($!)
    done
    retry has_pending_requests ${#users[@]}
    block "$1"
    for job in "${jobs[@]}"; do wait "$job"; done
}

# retry COMMAND...: repeats a command until it succeeds, for about a minute.
retry() {
    for _ in {1..120}; do "$@" &> /dev/null && return; sleep 0.5; done
    "$@"
}

equal() { [ "$2" = "$3" ] || fail "$1: got '$2', expected '$3'"; }

# refused REASON COMMAND...
refused() {
    local output
    if output="$("${@:2}" 2>&1)"; then fail "'${*:2}' succeeded: $output"; fi
    [[ $output == *"$1"* ]] || fail "'${*:2}' did not report '$1': $output"
}

legal_name() { echo "O=${1^}, L=London, C=GB"; }
start_node() { enter "$1" 'quorate node &'; }
stop() { run_as "$1" bash -c 'kill $(< pid) && tail --pid $(< pid) -s 0.1 -f /dev/null'; }
has_pending_requests() { run_as netop quorate network requests list --json | jq -e "length == $1"; }

has_renewed() {
    run_as netop quorate network members --json |
        jq -e --arg name "$(legal_name "$1")" 'any(.[]; .name == $name and .doorman == "current")'
}

# wait_for_map USER...: waits until each of the users reaches the others.
wait_for_map() {
    local user peer
    for user in "$@"; do
        for peer in "$@"; do
            [ "$peer" = "$user" ] || retry run_as "$user" quorate node ping "${peer^}"
        done
    done
}

# parameters USER FILTER: applies a jq filter to the parameters of the user's node.
parameters() { run_as "$1" quorate shell --output-format json 'run networkParameters' | jq -e "$2"; }

# with_approval USER COMMAND...: runs a command that submits a CSR, and approves that.
with_approval() {
    run_as "$@" &
    retry run_as netop quorate network requests approve "$(legal_name "$1")"
    wait $!
}

# record PAYER RECIPIENT POUNDS
record() { echo "$*" >> "$payments"; }

# pay PAYER RECIPIENT POUNDS. The client ID lets the shell retry while its node restarts.
pay() {
    run_as "$1" quorate shell "flow start --client-id $(date +%s%N) cash.Payment amount: $3, \
        currency: GBP, recipient: \"$(legal_name "$2")\"" && record "$@"
}

keep_paying() {
    until [ -e "$scratch/stop-payments" ]; do
        pay "$@" > /dev/null || echo "PAYMENT FAILED: $*"
        sleep 0.5
    done
}

expected() {
    awk -v user="$1" 'BEGIN { sum["alice"] = 100000 } { sum[$1] -= $3; sum[$2] += $3 }
        END { printf "%.2f\n", sum[user] }' "$payments"
}

balance() {
    run_as "$1" quorate shell --output-format json 'flow start cash.Balance' | jq -r '.result[0].total'
}

millis() { date +%s%3N; }
pids() { cat /srv/{netop,notary,alice,bob}/pid; }
payments_of() { grep -c "^$1 " "$payments"; }
has_more_payments() { [ "$(payments_of "$1")" -gt "$2" ]; }

payments_continue() {
    local payer
    for payer in alice bob dave; do retry has_more_payments $payer "$(payments_of $payer)"; done
}

# admit USER PORT ROOT: adds a member that the pages do not have, and that migrates its database in a
# separate step. Dave pays it with cash whose backchain has Carol's signature and the first network
# parameters.
admit() {
    useradd --home-dir "/srv/$1" --no-create-home --user-group "$1"
    install -d -m 0700 -o "$1" -g "$1" "/srv/$1"
    install -m 0600 -o "$1" -g "$1" /dev/stdin "/srv/$1/.profile" <<< "export NAME=${1^} PORT=$2"
    enter "$1" "$configure"
    run_as "$1" sed -i /runMigration/d node.conf
    with_approval "$1" quorate node register -t "/srv/public/$3.pem"
    run_as "$1" quorate database migrate
    start_node "$1"
    retry run_as dave quorate node ping "${1^}"
    pay dave "$1" 70
    pay "$1" bob 11
}

# Opens the console at the address on the page, and logs in with the password that the page prints.
check_console() {
    local url password browser=(curl -sSfL -b "$scratch/cookies" -c "$scratch/cookies")
    next_block "Open the console"
    password="$(enter "${users[0]}" "$code")"
    url="$(grep -om1 'http://[0-9.:]*/console/' <<< "$page")"
    [[ $("${browser[@]}" "$url") == *'<title>Log in'* ]] || fail "$url does not ask for a login"
    "${browser[@]}" -d user=admin -d "password=$password" "${url}login" > /dev/null
    [[ $("${browser[@]}" "$url") == *'<title>Overview'*Bob* ]] || fail "$url is not Bob's console"
    [[ $("${browser[@]}" "${url}ledger") == *'250.00'* ]] || fail "the console lacks the payment"
    [[ $("${browser[@]}" "${url}network") == *Alice* ]] || fail "the console lacks the other nodes"
}

# Counts the P2P connections of Carol's process, in both directions, that the peer has not closed.
carols_connections() {
    ss -Htnp state established '( sport = :10040 or ( dport >= :10010 and dport <= :10050 ) )' |
        grep -c "pid=$carols_pid," || true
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
        run_as "$owner" cat "/srv/$owner/.profile" > /dev/null
        for other in "${users[@]}"; do
            [ "$other" != "$owner" ] || continue
            refused "Permission denied" run_as "$other" cat "/srv/$owner/.profile"
            refused "Permission denied" run_as "$other" ls "/srv/$owner"
        done
        for secret in $(sed -n 's/^export [A-Z_]*PASSWORD=//p' "/srv/$owner/.profile"); do
            equal "files with a password of $owner" "$(grep -rlF "$secret" /srv)" "/srv/$owner/.profile"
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

payments="$scratch/payments"

block "Create the users"
block "Create the root CA"
for _ in request sign serve; do block "Start the network services"; done
block "Register the nodes"
configure="$code"
block "Register the nodes"
request_and_approve "Register the nodes"
for _ in node-info parameters init; do block "Name the notary"; done
block "Start the nodes"
first_pids="$(pids)"
wait_for_map notary alice bob
block "Make a payment"
record alice bob 250
check_console

# The first page's last blocks delete the network, so they run after the second page.
end_of_first_page="$page"
page="$second_page"
keep_paying alice bob 3 &
keep_paying bob alice 2 &

block "Add members"
for user in carol dave; do enter $user "$configure"; done
request_and_approve "Add members"
block "Add members"
carols_pid="$(< /srv/carol/pid)"
wait_for_map notary alice bob carol dave
block "Add members"
record alice carol 20000
block "Add members"
record carol bob 15000
pay bob dave 5000
pay dave alice 1
keep_paying dave alice 1 &
payments_continue

parameters alice '.parameters.maxTransactionSize > 500000'
# The page's deadline gives a reader time to type in five terminals.
page="${page/+3 minutes/+15 seconds}"
block "Change the network parameters"
for user in notary alice bob carol dave; do retry parameters $user .update; done
block "Change the network parameters"
next_block "Change the network parameters"
retry run_as "${users[0]}" bash -e -c "$code"
for user in notary alice bob carol dave; do
    retry parameters $user '.parameters.maxTransactionSize == 500000 and .update == null'
done
payments_continue

run_as carol quorate node ping
for user in notary alice bob dave; do run_as $user quorate node ping Carol; done
# A thief's node would not disconnect by itself, so Carol's node is suspended.
kill -STOP "$carols_pid"
[ "$(carols_connections)" -ge 8 ] || fail "Carol is not connected to each peer in both directions"
block "Revoke a member"
revoked_at=$(millis)
until checked_at=$(millis) && is_cut_off; do
    ((checked_at - revoked_at < 5000)) || fail "Carol was not cut off within one polling interval"
    sleep 0.1
done
echo "Carol was cut off after $(($(millis) - revoked_at)) ms"
kill -CONT "$carols_pid"
block "Revoke a member"
refused revoked pay alice carol 1
refused "0 of" run_as carol quorate node ping
equal "balance of carol" "$(balance carol)" 5000.00
equal "process ids" "$(pids)" "$first_pids"
block "Revoke a member"
members=(notary alice bob dave)

admit erin 10060 root-1
equal "Erin's revocations" \
    "$(curl -sSf http://127.0.0.1:10062/metrics | sed -n 's/^quorate_revoked_certificates //p')" 1
# Several polls have repeated the CRL by now.
for user in "${members[@]}" erin; do
    equal "revocations in the log of $user" "$(revocation_lines "$user")" 1
done
payments_continue

for _ in root trust; do block "Rotate the root CA"; done
payments_continue
for _ in request sign serve; do block "Rotate the root CA"; done
payments_continue
earlier_pids="$(pids; cat /srv/dave/pid)"
request_and_approve "Rotate the root CA"
for user in "${members[@]}"; do retry has_renewed "$user"; done
equal "process ids after the renewal" "$(pids; cat /srv/dave/pid)" "$earlier_pids"
payments_continue
for _ in distrust retire destroy; do block "Rotate the root CA"; done
payments_continue
for user in "${members[@]}"; do
    equal "roots of $user" "$(run_as "$user" quorate keys list | grep -o 'Root CA .' | sort -u)" "Root CA 2"
done
admit frank 10070 root-2

# Erin has missed the rotation. Even when she trusts both roots, she is refused until she renews.
run_as erin quorate keys trust /srv/public/root-2.pem
stop erin
start_node erin
refused "0 of 1 succeeded" run_as erin quorate node ping Bob
with_approval erin quorate keys renew --node-ca
stop erin
start_node erin
retry run_as erin quorate node ping Bob
pay erin bob 13
members+=(erin frank)

touch "$scratch/stop-payments"
wait
for user in alice bob dave erin frank; do
    equal "balance of $user" "$(balance $user)" "$(expected $user)"
done
echo "$(wc -l < "$payments") payments were reconciled"
check_isolation
for user in "${members[@]}" netop; do
    # The page deletes the logs, so keep their warnings in the transcript.
    grep -rh --include='*.log' WARN "/srv/$user" | sed "s/^/$user: /" || true
    equal "errors in the log of $user" "$(grep -r --include='*.log' ERROR "/srv/$user" || true)" ""
done

for user in erin frank; do
    stop $user
    rm -r /srv/$user
done
for _ in stop delete; do block "Clean up"; done
[[ $page != *'```sh'* ]] || fail "the second page has code blocks that were not run"
page="$end_of_first_page"
for _ in nodes services delete; do block "Clean up"; done
[[ $page != *'```sh'* ]] || fail "the first page has code blocks that were not run"
equal "remaining files" "$(ls -A /srv)" ""
