# shellcheck shell=bash
# Runs the steps of a check, possibly side by side, and reports each one when it ends. Sourced by tools/test and .ci/run.

target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
logs=$target/logs/$(basename "$0")
rm -rf "$logs"
mkdir -p "$logs"

minutes() { printf '%d:%02d' $(($1 / 60)) $(($1 % 60)); }

# show_progress NAME PID: prints the last line of a step's output every 30 s, until its process has ended.
show_progress() {
    local seconds=0
    while sleep 1 && kill -0 "$2" 2>/dev/null; do
        ((++seconds % 30)) || printf '%-6s %-16s %.90s\n' ... "$1" "$(tail -n 1 "$logs/$1.log" | sed 's/^ *//')"
    done
}

# step NAME COMMAND...: keeps the output in $logs/NAME.log. A failure is recorded, and does not end the script.
step() {
    local name=$1 began=$SECONDS result=ok TIMEFORMAT='%0U + %0S' log=$logs/$1.log
    # Bash makes background jobs ignore SIGINT, which some tests send. The subshell keeps other steps out of the CPU time.
    (time env --default-signal=INT,QUIT "${@:2}" >"$log" 2>&1 </dev/null) 2>"$log.time" &
    local pid=$!
    if [ -n "${progress:-}" ]; then show_progress "$name" $pid & fi
    # `wait` lets the trap below run at once.
    if ! wait $pid; then
        result=FAILED
        echo "$name" >>"$logs/failed"
    fi
    printf '%-6s %-16s took %5s, CPU %5s, ended at %5s%s\n' "$result" "$name" "$(minutes $((SECONDS - began)))" \
        "$(minutes $(($(tail -n 1 "$log.time"))))" "$(minutes "$SECONDS")" \
        "$(awk '/^test result: / { n += $4 } /^--- PASS: / { n++ } /^=+ [0-9]+ passed/ { n += $2 } END { if (n) print ", " n " passed" }' "$log")"
    rm "$log.time"
}

# If a step has failed: waits for the others, prints the output of the failed ones, and exits.
stop_if_failed() {
    [ -e "$logs/failed" ] || return 0
    wait
    local name
    while read -r name; do
        echo "==> $name"
        grep -v ' \.\.\. ok$' "$logs/$name.log" || true
    done <"$logs/failed"
    echo "$0: failed: $(paste -sd ' ' "$logs/failed"); the output is in $logs" >&2
    exit 1
}

# Prints the last line, which counts the tests of all steps. A Rust test is skipped if one step ignored it and none ran it.
summarize() {
    awk -v list="$logs/skipped" '
        /^test result: / { passed += $4 }
        /^--- PASS: / { passed++ }
        /^--- SKIP: / || /^SKIPPED / { print > list }
        /^--- SKIP: / { skipped++ }
        /^=+ [0-9]+ .* in [0-9.]+s/ {
            for (n = 2; n < NF; n++) {
                if ($(n + 1) ~ /^passed/) passed += $n
                if ($(n + 1) ~ /^skipped/) skipped += $n
            }
        }
        /^test .* \.\.\. / && !/ \.\.\. ignored/ { ran[$2] }
        /^test .* \.\.\. ignored/ && !/ignored, started by / { ignored[$2] = $0 }
        END {
            for (name in ignored) if (!(name in ran)) { skipped++; print ignored[name] > list }
            if (skipped) print "The skipped tests and their reasons are in " list "."
            printf "%d passed, 0 failed, %d skipped\n", passed, skipped
        }' "$logs"/*.log
}

# An interrupted script ends its background jobs.
descendants() {
    local child
    for child in $(grep -slx "PPid:.$1" /proc/[0-9]*/status | cut -d / -f 3); do echo "$child"; descendants "$child"; done
}
# shellcheck disable=SC2046 # one word per process
trap 'kill $(descendants $$) 2>/dev/null; exit 130' INT TERM
