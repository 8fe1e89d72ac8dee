# Selects and runs the scenarios of a script; sourced by container.bash. A script lists them in the array SCENARIOS, or
# declares chains of them.

# The names of the selected scenarios, each between spaces. Empty selects all.
SELECTED=
CHAINS=()
SCENARIOS=()
declare -A CHAIN_OF

# select_scenarios: parses SCENARIO, a list of names separated by commas or spaces; `list` prints the names and exits.
# Each entry of the script's array SCENARIOS is a name, followed by the scenarios whose state it needs.
select_scenarios() {
    local name names=${SCENARIO:-}
    check_scenario_calls
    if [ "$names" = list ]; then
        printf '%s\n' "${SCENARIOS[@]%% *}"
        exit 0
    fi
    for name in ${names//,/ }; do
        select_scenario "$name"
    done
    [ -z "$names" ] || [ -n "$SELECTED" ] || fail "SCENARIO names no scenario"
}

# A script either loops over SCENARIOS, or calls each by name. The second kind would pass although it lacks a call.
check_scenario_calls() {
    local name
    grep -qE '^ *scenario [a-z]' "$0" || return 0
    for name in "${SCENARIOS[@]%% *}"; do
        grep -qw "scenario $name" "$0" || fail "$0 lists the scenario $name, but never calls it"
    done
}

# select_scenario NAME: selects the scenario and, recursively, its prerequisites.
select_scenario() {
    local entry prerequisite
    for entry in "${SCENARIOS[@]}"; do
        [ "${entry%% *}" = "$1" ] || continue
        SELECTED+=" $1 "
        for prerequisite in ${entry#"$1"}; do
            select_scenario "$prerequisite"
        done
        return 0
    done
    fail "there is no scenario $1; SCENARIO=list prints the names"
}

is_selected() {
    [[ -z "$SELECTED" || "$SELECTED" == *" $1 "* ]]
}

# scenario NAME [ARGUMENT...]: calls the function NAME if it is selected. Do not use it as a condition, because that
# disables `set -e` within the function.
scenario() {
    if is_selected "$1"; then
        local scenario_began=$SECONDS
        "$@"
        echo "passed: $* ($((SECONDS - scenario_began)) s)"
    fi
}

# run_scenarios: for a script whose scenarios take no arguments.
run_scenarios() {
    local next
    for next in "${SCENARIOS[@]%% *}"; do
        scenario "$next"
    done
}

# ---- Chains

# chain NAME ENTRY...: declares scenarios that start from fresh hosts and run in this order. An entry is a scenario,
# followed by its prerequisites. There is no other list of scenarios, so each one belongs to a chain.
chain() {
    local name=$1 entry needed
    shift
    CHAINS+=("$name")
    for entry; do
        CHAIN_OF[${entry%% *}]=$name
        for needed in $entry; do
            [ "${CHAIN_OF[$needed]:-}" = "$name" ] || fail "$needed is no earlier scenario of the chain $name"
        done
        [ "${CHAIN:-$name}" != "$name" ] || SCENARIOS+=("$entry")
    done
}

# select_chains: parses CHAIN, the name of one chain or `list`, and SCENARIO.
select_chains() {
    if [ "${CHAIN:-}" = list ]; then
        printf '%s\n' "${CHAINS[@]}"
        exit 0
    fi
    [ "${#SCENARIOS[@]}" -gt 0 ] || fail "there is no chain $CHAIN; CHAIN=list prints the names"
    select_scenarios
}

# selected_in CHAIN: its selected scenarios, in order.
selected_in() {
    local name
    for name in "${SCENARIOS[@]%% *}"; do
        if [ "${CHAIN_OF[$name]}" = "$1" ] && is_selected "$name"; then
            printf '%s ' "$name"
        fi
    done
}

# isolate_chains ARGUMENT...: runs this script again for each selected chain, in its own network and mount namespaces.
# Returns only in those runs.
isolate_chains() {
    [ -z "${CHAIN_IS_ISOLATED:-}" ] || return 0
    [ -z "${CHAIN:-}" ] || CHAIN_IS_ISOLATED=yes exec unshare --net --mount --propagation private "$0" "$@"
    local name names
    for name in "${CHAINS[@]}"; do
        names=$(selected_in "$name")
        [ -z "$names" ] || CHAIN=$name SCENARIO=$names "$0" "$@"
    done
    exit 0
}

run_chain() {
    local next
    for next in $(selected_in "$CHAIN"); do
        scenario "$next"
    done
}
