# shellcheck shell=bash
# Compares the example output in the manual with what the commands of deploy/chains print.

# Replaces what differs between runs: durations, times, IDs, commits, quantities, which member leads, and whether a segment
# follows the newest backup yet. Names, addresses and releases stay.
mask_output() {
    sed -E -e 's/ +\([0-9][0-9a-z. ]*\)$//' \
        -e 's/\+[0-9]{14}\.g[0-9a-f]{8}//g' \
        -e 's/[0-9-]{8,10}T[0-9:]{6,8}Z(-r[0-9]+)?/TIME/g' \
        -e 's/^[A-Z][a-z]{2} [0-9]{2} [0-9:]{8} [^ ]+ ([a-z]+)\[[0-9]+\]:/JOURNAL \1:/' \
        -e 's/\<[0-9a-f]{8,16}\>/N/g' \
        -e 's/(^|[ (])[0-9]+(\.[0-9]+)?( ?[KMGT]?i?B| [mu]?s)?\>([^.]|\. |\.?$)/\1N\4/g' \
        -e 's/ +/ /g; s/ [0-9]+\>([ ,]|$)/ N\1/g' \
        -e 's/ % (N (second|minute)s? ago|none)$/ % AGE/' \
        -e 's/N (keys|entries|entry|key)\>/N items/g' \
        -e 's/ with the log archive \(/ (/' \
        -e 's/(backup of TIME), .*, N items/\1, N items/' \
        -e 's/\<(leader|follower)\>/ROLE/g' \
        -e 's/^Healthy, with warnings/Healthy/'
}

# has_lines SOURCE LINES: these lines of the manual are in $OUTPUT, in the same order. The output may have further lines,
# such as progress, and warnings about the machine that runs the test.
has_lines() {
    local line rest
    rest=$'\n'$(mask_output <<<"$OUTPUT")$'\n'
    while IFS= read -r line; do
        [[ "$rest" == *$'\n'"$line"$'\n'* ]] || fail "$1 is outdated at '$line':"$'\n'"$OUTPUT"
        rest=$'\n'${rest#*$'\n'"$line"$'\n'}
    done < <(sed '/^…$/d;/^$/d' <<<"$2" | mask_output)
    ok "$1 is current"
}

# matches_example GUIDE NAME: $OUTPUT has the lines of the block after `<!-- example: NAME -->`.
matches_example() {
    local example
    example=$(sed -n "/^<!-- example: $2 -->\$/,/^\`\`\`\$/p" "$TOP/docs/guides/$1" | sed '1,/^```text$/d;/^```$/d')
    [ -n "$example" ] || fail "$1 has no example $2"
    has_lines "the example $2 in $1" "$example"
}

# matches_readme COMMAND: $OUTPUT has the lines that follow this command in the README.
matches_readme() {
    has_lines "the output of '$1' in the README" \
        "$(awk -v command="\$ $1" '/^(\$|```)/ { is_output = $0 == command; next } is_output' "$TOP/README.md")"
}

examples_of_a_host_are_current() {
    local login="ssh admin@$NETWORK.1 sudo"
    operate 0 "" "$login provision check"
    matches_example hosts.md check
    operate 0 "" "$login provision backup create --local"
    operate 4 "" "$login provision restore --plan"
    matches_example backups.md restore-plan
}
