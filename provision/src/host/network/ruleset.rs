//! Follows the first packet of a TCP connection from another host, or its answer, through the chains of
//! `nft --json list ruleset`. See libnftables-json(5). Does no I/O.
//!
//! If the client is arbitrary, a rule about its address both matches and misses. Whatever is not understood makes the result
//! unknown, unless the packet is dropped either way.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use ipnet::IpNet;
use serde_json::{Value, json};

/// Whether some packet takes a path.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Possible {
    #[default]
    No,
    Unknown,
    Yes,
}

use Possible::{No, Unknown, Yes};

#[derive(Clone, Copy)]
pub(super) enum Hook {
    /// The client's SYN.
    Input,
    /// The server's SYN-ACK.
    Output,
}

/// What nftables calls the parts of a packet in one direction.
struct Names {
    hook: &'static str,
    interface: &'static str,
    client_address: &'static str,
    server_port: &'static str,
    state: &'static str,
}

impl Hook {
    fn names(self) -> Names {
        match self {
            Hook::Input => Names {
                hook: "input",
                interface: "iif",
                client_address: "saddr",
                server_port: "dport",
                state: "new",
            },
            Hook::Output => Names {
                hook: "output",
                interface: "oif",
                client_address: "daddr",
                server_port: "sport",
                state: "established",
            },
        }
    }
}

pub(super) struct Packet<'a> {
    pub(super) hook: Hook,
    pub(super) interface: &'a str,
    pub(super) is_ipv6: bool,
    /// That of the server.
    pub(super) port: u16,
    pub(super) client: Option<IpAddr>,
}

/// Whether some packet matches a condition, and whether some packet does not.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Match {
    hit: Possible,
    miss: Possible,
}

const ALWAYS: Match = Match { hit: Yes, miss: No };
const NEVER: Match = Match { hit: No, miss: Yes };
const SOMETIMES: Match = Match { hit: Yes, miss: Yes };
const OPAQUE: Match = Match {
    hit: Unknown,
    miss: Unknown,
};

/// The ways out of a chain, apart from being dropped.
#[derive(Clone, Copy, Default)]
struct Exits {
    accepted: Possible,
    returned: Possible,
}

/// Whether the packet passes all chains of its hook. `objects` is the array `nftables`.
pub(super) fn accepts(objects: &[Value], packet: &Packet<'_>) -> Possible {
    let family = if packet.is_ipv6 { "ip6" } else { "ip" };
    let tables = objects.iter().filter_map(|object| object.get("table"));
    let tables = tables.filter(|table| table["family"] == "inet" || table["family"] == family);
    let result = tables.map(|table| Walk::new(objects, table, packet).accepts(table));
    result.min().unwrap_or(Yes)
}

/// Makes up for the parameters that the JSON lacks in the rules of iptables. `listing`, the output of
/// `nft --handle list ruleset`, has them. Rules that apply to no new connection are removed, and others get their ports.
pub(super) fn add_parameters_of_iptables(objects: &mut Vec<Value>, listing: &str) {
    let (mut table, mut texts) = (String::new(), BTreeMap::new());
    for line in listing.lines() {
        let words = Vec::from_iter(line.split_whitespace());
        match words[..] {
            ["table", family, name, ..] => table = format!("{family} {name}"),
            [.., "#", "handle", handle] => {
                let conditions = words
                    .iter()
                    .copied()
                    .take_while(|word| !["comment", "log"].contains(word));
                texts.insert(format!("{table} {handle}"), Vec::from_iter(conditions));
            }
            _ => {}
        }
    }

    objects.retain_mut(|object| {
        let Some(rule) = object.get_mut("rule") else {
            return true;
        };
        let key = format!("{} {} {}", text(&rule["family"]), text(&rule["table"]), rule["handle"]);
        let Some(words) = texts.get(&key) else { return true };

        let mut statements = rule["expr"].as_array_mut().into_iter().flatten();
        if let Some(multiport) = statements.find(|statement| statement["xt"]["name"] == "multiport")
            && let Some(ports) = destination_ports(words)
        {
            let left = json!({ "payload": { "protocol": "th", "field": "dport" } });
            *multiport = json!({ "match": { "op": "==", "left": left, "right": { "set": ports } } });
        }

        let is_other = |state| ["established", "related", "invalid"].contains(&state);
        !words
            .windows(3)
            .any(|words| words[..2] == ["ct", "state"] && words[2].split(',').all(is_other))
    });
}

/// The elements of `dport { 80, 443, 8000-8100 }` in the words of a rule, as ranges.
fn destination_ports(words: &[&str]) -> Option<Vec<Value>> {
    let rule = words.join(" ");
    let (ports, _) = rule.split_once("dport {")?.1.split_once('}')?;
    let as_range = |ports: &str| {
        let (first, last) = ports.split_once('-').unwrap_or((ports, ports));
        Some(json!({ "range": [first.trim().parse::<u16>().ok()?, last.trim().parse::<u16>().ok()?] }))
    };
    ports.split(',').map(as_range).collect()
}

/// The path of a packet through one table.
struct Walk<'a> {
    packet: &'a Packet<'a>,
    base_chains: Vec<&'a Value>,
    rules: BTreeMap<&'a str, Vec<&'a [Value]>>,
    sets: BTreeMap<&'a str, &'a [Value]>,
    /// The chains that were evaluated already. Many rules may jump to one.
    exits: BTreeMap<&'a str, Exits>,
}

impl<'a> Walk<'a> {
    fn new(objects: &'a [Value], table: &Value, packet: &'a Packet<'a>) -> Walk<'a> {
        let of_kind = |kind: &'static str| {
            let all = objects.iter().filter_map(move |object| object.get(kind));
            all.filter(|object| object["family"] == table["family"] && object["table"] == table["name"])
        };
        let mut rules: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for rule in of_kind("rule") {
            rules.entry(text(&rule["chain"])).or_default().push(list(&rule["expr"]));
        }

        // A chain of the type `nat` sees only the first packet of a connection.
        let Names { hook, state, .. } = packet.hook.names();
        let is_base_chain = |chain: &&Value| chain["hook"] == hook && (state == "new" || chain["type"] != "nat");
        Walk {
            packet,
            base_chains: of_kind("chain").filter(is_base_chain).collect(),
            rules,
            sets: of_kind("set")
                .map(|set| (text(&set["name"]), list(&set["elem"])))
                .collect(),
            exits: BTreeMap::new(),
        }
    }

    fn accepts(mut self, table: &Value) -> Possible {
        let mut passes = Yes;
        for chain in self.base_chains.clone() {
            let exits = self.chain(text(&chain["name"]));
            let by_policy = if chain["policy"] == "drop" { No } else { exits.returned };
            passes = passes.min(exits.accepted.max(by_policy));
        }

        // A dormant table has no effect, and nft 1.0.6 garbles the name of that flag.
        let is_harmless = |flag: &Value| flag == "owner" || flag == "persist";
        if list(&table["flags"]).iter().all(is_harmless) {
            passes
        } else {
            passes.max(Unknown)
        }
    }

    fn chain(&mut self, name: &'a str) -> Exits {
        if let Some(exits) = self.exits.get(name) {
            return *exits;
        }

        // The kernel rejects loops, and more than 16 levels of jumps.
        let (mut exits, mut reached) = (Exits::default(), Yes);
        for rule in self.rules.get(name).cloned().unwrap_or_default() {
            reached = self.rule(rule, reached, &mut exits);
        }
        exits.returned = exits.returned.max(reached);
        self.exits.insert(name, exits);
        exits
    }

    /// Returns whether the next rule is reached.
    fn rule(&mut self, statements: &'a [Value], mut reached: Possible, exits: &mut Exits) -> Possible {
        let mut skipped = No;
        for statement in statements {
            if reached == No {
                break;
            }
            let condition = match kind_of(statement) {
                ("match", condition) => self.condition(text(&condition["op"]), &condition["left"], &condition["right"]),
                ("counter" | "log", _) => ALWAYS,
                ("limit", _) => SOMETIMES,
                // iptables-nft keeps the parameters of these to itself.
                ("xt", extension) if extension["name"] == "comment" || extension["name"] == "LOG" => ALWAYS,
                ("xt", extension) if extension["name"] == "REJECT" => return skipped,
                ("xt", extension) if extension["type"] == "match" => OPAQUE,
                ("vmap", map) => return skipped.max(self.verdict_map(map, reached, exits)),
                _ => return skipped.max(self.verdict(statement, reached, exits)),
            };
            skipped = skipped.max(reached.min(condition.miss));
            reached = reached.min(condition.hit);
        }
        skipped.max(reached)
    }

    /// Returns whether the next rule is reached.
    fn verdict(&mut self, statement: &'a Value, reached: Possible, exits: &mut Exits) -> Possible {
        let (accepted, returned, continues) = match kind_of(statement) {
            ("accept", _) => (Yes, No, No),
            ("drop" | "reject", _) => (No, No, No),
            ("return", _) => (No, Yes, No),
            ("continue", _) => (No, No, Yes),
            (kind @ ("jump" | "goto"), jump) => {
                let Exits { accepted, returned } = self.chain(text(&jump["target"]));
                if kind == "jump" {
                    (accepted, No, returned)
                } else {
                    (accepted, returned, No)
                }
            }
            _ => (Unknown, Unknown, Unknown),
        };
        exits.accepted = exits.accepted.max(reached.min(accepted));
        exits.returned = exits.returned.max(reached.min(returned));
        reached.min(continues)
    }

    /// Returns whether the next rule is reached.
    fn verdict_map(&mut self, map: &'a Value, mut reached: Possible, exits: &mut Exits) -> Possible {
        let Some(entries) = map["data"]["set"].as_array() else {
            return self.verdict(&Value::Null, reached, exits);
        };
        let mut continues = No;
        for entry in entries {
            let Match { hit, miss } = self.condition("==", &map["key"], &entry[0]);
            continues = continues.max(self.verdict(&entry[1], reached.min(hit), exits));
            reached = reached.min(miss);
        }
        continues.max(reached)
    }

    fn condition(&self, operator: &str, left: &Value, right: &Value) -> Match {
        let Packet { is_ipv6, .. } = *self.packet;
        let (kind, key) = kind_of(left);
        let protocol = text(&key["protocol"]);

        // A field of another protocol ends the rule, whatever the operator is.
        let has_other_protocol = match protocol {
            "ip" => is_ipv6,
            "ip6" => !is_ipv6,
            other => ["udp", "udplite", "icmp", "icmpv6", "igmp", "sctp", "dccp", "esp", "ah"].contains(&other),
        };
        if kind == "payload" && has_other_protocol {
            return NEVER;
        }

        let elements = match right.as_str().and_then(|name| name.strip_prefix('@')) {
            Some(name) => self.sets.get(name).copied(),
            None => Some(list(right.get("set").unwrap_or(right))),
        };
        let Some(elements) = elements else {
            return OPAQUE;
        };
        let field = (kind, text(key.get("field").unwrap_or(&key["key"])));
        let equal = elements.iter().fold(NEVER, |so_far, element| {
            let Match { hit, miss } = self.equals(field, element.pointer("/elem/val").unwrap_or(element));
            Match {
                hit: so_far.hit.max(hit),
                miss: so_far.miss.min(miss),
            }
        });

        // A set without elements may get its addresses at any time, as with port knocking.
        match operator {
            _ if elements.is_empty() => OPAQUE,
            "==" | "in" => equal,
            "!=" => Match {
                hit: equal.miss,
                miss: equal.hit,
            },
            _ => OPAQUE,
        }
    }

    /// `field` is the kind of an expression, and its key or field.
    fn equals(&self, field: (&str, &str), value: &Value) -> Match {
        let Packet {
            hook,
            interface,
            is_ipv6,
            port,
            client,
        } = *self.packet;
        let (names, name) = (hook.names(), value.as_str());
        let is_equal = match field {
            ("payload", "saddr" | "daddr") if is_loopback(value) => Some(false),
            ("payload", key)
                if key == names.client_address
                    && let Some(client) = client =>
            {
                addresses(value).map(|range| range.contains(&client))
            }
            ("payload", key) if key == names.server_port => {
                range(value, Value::as_u64).map(|range| range.contains(&port.into()))
            }
            ("payload", "saddr" | "daddr" | "sport" | "dport") => return SOMETIMES,
            ("payload", "protocol" | "nexthdr") | ("meta", "l4proto") => match value.as_u64() {
                Some(number) => Some(number == 6),
                None => name.map(|name| name == "tcp"),
            },
            ("meta", "nfproto") => name.map(|name| (name == "ipv6") == is_ipv6),
            ("meta", key) if key.strip_suffix("name").unwrap_or(key) == names.interface => {
                name.map(|name| match name.strip_suffix('*') {
                    Some(prefix) => interface.starts_with(prefix),
                    None => name == interface,
                })
            }
            // A rule in another hook may exempt the port from connection tracking.
            ("ct", "state") => name
                .filter(|name| !["untracked", "*"].contains(name))
                .map(|name| name == names.state),
            // firewalld accepts what is forwarded to containers.
            ("ct", "status") if name == Some("dnat") => Some(false),
            _ => None,
        };
        is_equal.map_or(OPAQUE, |is_equal| if is_equal { ALWAYS } else { NEVER })
    }
}

/// The bounds of a single value or of a range.
fn range<T>(value: &Value, parse: impl Fn(&Value) -> Option<T>) -> Option<RangeInclusive<T>> {
    match list(value.get("range").unwrap_or(value)) {
        [first @ last] | [first, last] => Some(parse(first)?..=parse(last)?),
        _ => None,
    }
}

/// The bounds of an address, a range or a prefix.
fn addresses(value: &Value) -> Option<RangeInclusive<IpAddr>> {
    let parse = |address: &Value| text(address).parse().ok();
    let Some(prefix) = value.get("prefix") else {
        return range(value, parse);
    };
    let network = IpNet::new(parse(&prefix["addr"])?, prefix["len"].as_u64()?.try_into().ok()?).ok()?;
    Some(network.network()..=network.broadcast())
}

fn is_loopback(value: &Value) -> bool {
    addresses(value).is_some_and(|range| range.start().is_loopback() && range.end().is_loopback())
}

/// Statements and expressions are objects with one key.
fn kind_of(value: &Value) -> (&str, &Value) {
    let first = value.as_object().and_then(|object| object.iter().next());
    first.map_or(("", &Value::Null), |(kind, content)| (kind, content))
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// nft prints a list of one element as that element.
fn list(value: &Value) -> &[Value] {
    match value {
        Value::Null => &[],
        Value::Array(elements) => elements,
        one => std::slice::from_ref(one),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const PACKET: Packet<'_> = Packet {
        hook: Hook::Input,
        interface: "eth0",
        is_ipv6: false,
        port: 2379,
        client: None,
    };

    #[test]
    fn states_in_rules_of_iptables_come_from_the_text() {
        let accepts_with = |rule: &str| {
            let mut objects = vec![
                json!({"table": {"family": "ip", "name": "filter"}}),
                json!({"chain": {"family": "ip", "table": "filter", "name": "INPUT", "hook": "input", "policy": "drop"}}),
                json!({"rule": {"family": "ip", "table": "filter", "chain": "INPUT", "handle": 3,
                    "expr": [{"xt": {"type": "match", "name": "conntrack"}}, {"accept": null}]}}),
            ];
            let other = "table ip other { # handle 2\n\t\tct state invalid drop # handle 3\n";
            let listing = format!("{other}table ip filter {{ # handle 1\n\t\t{rule} # handle 3\n");
            add_parameters_of_iptables(&mut objects, &listing);
            accepts(&objects, &PACKET)
        };
        assert_eq!(
            accepts_with("ct state related,established counter packets 0 bytes 0 accept"),
            No
        );
        for rule in [
            "ct state new,established accept",
            "ct state != invalid accept",
            "xt match conntrack accept",
        ] {
            assert_eq!(accepts_with(rule), Unknown, "{rule}");
        }
    }

    #[test]
    fn rule_of_iptables_gets_its_ports() {
        let ranges =
            |rule: &str| destination_ports(&Vec::from_iter(rule.split(' '))).map(|ports| json!(ports).to_string());
        let expected = r#"[{"range":[80,80]},{"range":[2379,2382]}]"#;
        for rule in ["tcp dport { 80, 2379-2382 } accept", "tcp dport { 80,2379-2382} accept"] {
            assert_eq!(ranges(rule).as_deref(), Some(expected));
        }
        for rule in [
            "tcp dport != { 80, 443 } drop",
            "tcp sport { 80, 443 }",
            "tcp dport { http }",
        ] {
            assert_eq!(ranges(rule), None, "{rule}");
        }
    }

    /// Each table is named after its result. A table with `client` in its name is about one at 10.0.0.7.
    #[test]
    fn tables_of_a_real_listing_have_their_expected_results() {
        let listing: Value = include_str!("testdata/ruleset.json").parse().expect("JSON");
        let objects = list(&listing["nftables"]);

        let tables = Vec::from_iter(objects.iter().filter_map(|object| object.get("table")));
        assert_eq!(
            tables.len(),
            include_str!("testdata/ruleset.nft").matches("\ntable ").count()
        );
        for table in tables {
            let name = text(&table["name"]);
            let mut alone = objects.to_vec();
            alone.retain(|object| object.get("table").is_none_or(|other| other == table));
            let client = name.contains("client").then_some([10, 0, 0, 7].into());
            let passes = |hook| accepts(&alone, &Packet { hook, client, ..PACKET });
            let result = format!("{:?}_", passes(Hook::Input).min(passes(Hook::Output))).to_lowercase();
            assert!(name.starts_with(&result), "{name}: {result}");
        }
        assert_eq!((accepts(objects, &PACKET), accepts(&[], &PACKET)), (No, Yes));
    }
}
