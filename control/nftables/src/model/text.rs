//! Prints the model in the syntax of nft(8), for tests and error messages. The kernel never gets
//! this text.

use std::fmt::{self, Display, Formatter, Write as _};
use std::net::{Ipv4Addr, Ipv6Addr};

use super::diff::{self, Change};
use super::field::{Direction, Expr, Family, Field};
use super::rule::{EXPECTATION, Operator, Rule, SourcePort, Statement, Verdict};
use super::set::{Element, ElementData, Set, SetData, split_key};
use super::table::{Chain, TABLE, Table};
use super::value::{DataType, SYMBOLS, Value};

fn join<T: Display>(items: impl IntoIterator<Item = T>, separator: &str) -> String {
    let items: Vec<_> = items.into_iter().map(|it| it.to_string()).collect();
    items.join(separator)
}

/// Prints a value as one of `data_type`. `flag_separator` goes between flags.
fn value_as(data_type: DataType, value: Value, flag_separator: &str) -> String {
    if !data_type.accepts(value.data_type()) {
        return value.to_string();
    }
    let [first, last] = [value.first(), value.last()].map(|it| Value::new(data_type, it));
    if data_type == DataType::Interface {
        let name = first.first().split(|byte| *byte == 0).next();
        let name = String::from_utf8_lossy(name.unwrap_or_default());
        return match name.strip_suffix('*') {
            _ if value.is_range() => format!("\"{name}*\""),
            Some(stem) => format!("\"{stem}\\*\""),
            None => format!("\"{name}\""),
        };
    }
    if value.is_range() {
        let is_address = matches!(data_type, DataType::Ipv4Address | DataType::Ipv6Address);
        return match value.prefix_length().filter(|_| is_address) {
            Some(length) => format!("{first}/{length}"),
            None => format!("{first}-{last}"),
        };
    }
    let number = first.to_number();
    let symbols = SYMBOLS.iter().filter(|(symbol, _)| {
        let is_flag = data_type.is_flags() && symbol.to_number() & number != 0;
        *symbol == first || (symbol.data_type() == data_type && is_flag)
    });
    let keywords = join(symbols.map(|it| it.1), flag_separator);
    match (data_type, first.first()) {
        _ if !keywords.is_empty() => keywords,
        (DataType::Ipv4Address, &[a, b, c, d]) => Ipv4Addr::new(a, b, c, d).to_string(),
        (DataType::Ipv6Address, _) => Ipv6Addr::from_bits(number).to_string(),
        (DataType::Mac, bytes) => join(bytes.iter().map(|it| format!("{it:02x}")), ":"),
        (DataType::Mark, _) => format!("{number:#010x}"),
        (DataType::TcClass, _) => format!("{:x}:{:x}", number >> 16, number & 0xffff),
        (DataType::Integer(2..), _) => format!("{number:#x}"),
        _ => number.to_string(),
    }
}

/// Prints a value that is compared with `field` or assigned to it.
fn value_of(field: Field, value: Value) -> String {
    let text = value_as(field.data_type(), value, " | ");
    if text.contains(" | ") && field.data_type().is_flags() {
        return format!("({text})");
    }
    text
}

impl Display for Value {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(&value_as(self.data_type(), *self, " | "))
    }
}

/// Prints the keyword of the family's header: `ip` or `ip6`.
impl Display for Family {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "ip{}", self.suffix())
    }
}

impl Display for Direction {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Original => "original",
            Self::Reply => "reply",
        })
    }
}

impl Display for Field {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let keywords = match *self {
            Self::Saddr(ip) => return write!(f, "{ip} saddr"),
            Self::Daddr(ip) => return write!(f, "{ip} daddr"),
            Self::Payload { offset, size } => {
                let [offset, size] = [offset, size].map(|bytes| 8 * u32::from(bytes));
                return write!(f, "@th,{offset},{size}");
            }
            Self::CtSaddr(direction, ip) => return write!(f, "ct {direction} {ip} saddr"),
            Self::CtDaddr(direction, ip) => return write!(f, "ct {direction} {ip} daddr"),
            Self::CtSport(direction) => return write!(f, "ct {direction} proto-src"),
            Self::CtDport(direction) => return write!(f, "ct {direction} proto-dst"),
            Self::Random(modulus) => return write!(f, "numgen random mod {modulus}"),
            Self::Constant(number) => return write!(f, "numgen random mod 1 offset {number}"),
            Self::AddressHash {
                family: ip,
                modulus,
                seed,
            } => {
                return write!(
                    f,
                    "jhash {ip} saddr . {ip} daddr mod {modulus} seed {seed:#x}"
                );
            }
            Self::CtTupleHash(family) => {
                let tuple = join(Self::original_tuple(family), " . ");
                return write!(f, "jhash {tuple} mod {} seed 0x1", u32::MAX);
            }
            Self::SequenceHash { modulus, seed } => {
                return write!(f, "jhash tcp sequence mod {modulus} seed {seed:#x}");
            }
            Self::SourceMac => "ether saddr",
            Self::DestinationMac => "ether daddr",
            Self::NextHeader => "ip6 nexthdr",
            Self::HopLimit => "ip6 hoplimit",
            Self::Sport => "th sport",
            Self::Dport => "th dport",
            Self::UdpDport => "udp dport",
            Self::TcpFlags => "tcp flags",
            Self::IcmpType => "icmp type",
            Self::IcmpCode => "icmp code",
            Self::Icmpv6Type => "icmpv6 type",
            Self::IpFamily => "meta nfproto",
            Self::L4Proto => "meta l4proto",
            Self::Mark => "meta mark",
            Self::Priority => "meta priority",
            Self::PacketType => "meta pkttype",
            Self::Iifname => "iifname",
            Self::Oifname => "oifname",
            Self::Iifkind => "meta iifkind",
            Self::CtState => "ct state",
            Self::CtStatus => "ct status",
            Self::CtDirection => "ct direction",
            Self::CtId => "ct id",
            Self::CtMark => "ct mark",
            Self::SaddrType => "fib saddr type",
            Self::DaddrType => "fib daddr type",
        };
        f.write_str(keywords)
    }
}

impl Display for Expr {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Value(value) => value.fmt(f),
            Self::Field(field) => field.fmt(f),
            Self::And(field, mask) => write!(f, "{field} & {}", value_of(*field, *mask)),
            Self::Or(field, bits) => write!(f, "{field} | {}", value_of(*field, *bits)),
            Self::Concat(parts) => f.write_str(&join(parts, " . ")),
            Self::Map(key, name) => write!(f, "{key} map @{name}"),
            Self::InlineMap(field, pairs) => f.write_str(&inline_map(*field, pairs, None)),
        }
    }
}

/// Prints an anonymous map whose result is assigned to `target`.
fn inline_map(key: Field, pairs: &[(Value, Value)], target: Option<Field>) -> String {
    let pairs = pairs.iter().map(|(from, to)| {
        let to = target.map_or_else(|| to.to_string(), |target| value_of(target, *to));
        format!("{} : {to}", value_of(key, *from))
    });
    format!("{key} map {{ {} }}", join(pairs, ", "))
}

impl Display for Verdict {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Accept => f.write_str("accept"),
            Self::Drop => f.write_str("drop"),
            Self::Return => f.write_str("return"),
            Self::Jump(chain) => write!(f, "jump {chain}"),
            Self::Goto(chain) => write!(f, "goto {chain}"),
        }
    }
}

fn comparison(expr: &Expr, operator: Operator, value: Value) -> String {
    let is_plain = matches!(expr, Expr::Field(field) if !field.data_type().is_flags());
    let operator = match operator {
        Operator::Equal if is_plain => "",
        Operator::Equal => "== ",
        Operator::NotEqual => "!= ",
        Operator::Below => "< ",
        Operator::AtLeast => ">= ",
    };
    let data_type = expr.field().map_or(value.data_type(), Field::data_type);
    format!("{expr} {operator}{}", value_as(data_type, value, " | "))
}

impl Display for Statement {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let not = |negated: &bool| if *negated { "!= " } else { "" };
        let random = |port: &SourcePort| match port {
            SourcePort::Preserved => "",
            SourcePort::Random => " fully-random",
        };
        match self {
            Self::Compare(expr, operator, value) => comparison(expr, *operator, *value).fmt(f),
            Self::HasAnyFlag(field, flags) => {
                write!(f, "{field} {}", value_as(field.data_type(), *flags, ","))
            }
            Self::InList {
                field,
                values,
                negated,
            } => {
                let values = join(values.iter().map(|it| value_of(*field, *it)), ", ");
                write!(f, "{field} {}{{ {values} }}", not(negated))
            }
            Self::InSet { key, set, negated } => write!(f, "{key} {}@{set}", not(negated)),
            Self::ExpiresWithin(time) => write!(f, "ct expiration < {}s", time.as_secs()),
            Self::VerdictMap(key, map) => write!(f, "{key} vmap @{map}"),
            Self::Verdict(verdict) => verdict.fmt(f),
            Self::Counter => f.write_str("counter"),
            Self::Set(field, Expr::Value(it)) => write!(f, "{field} set {}", value_of(*field, *it)),
            Self::Set(field, Expr::InlineMap(key, pairs)) => {
                write!(f, "{field} set {}", inline_map(*key, pairs, Some(*field)))
            }
            Self::Set(field, expr) => write!(f, "{field} set {expr}"),
            Self::SetOriginalZone(zone) => write!(f, "ct original zone set {zone}"),
            Self::ClampMss(size) => write!(f, "tcp option maxseg size set {size}"),
            Self::ExemptFromFlowtables => write!(f, "ct expectation set \"{EXPECTATION}\""),
            Self::Notrack => f.write_str("notrack"),
            Self::Dnat(ip, to) => write!(f, "dnat {ip} to {to}"),
            Self::SnatTo(ip, to) => write!(f, "snat {ip} to {to}"),
            Self::Snat(to, port, None) => {
                write!(f, "snat {} to {to}{}", Family::of(*to), random(port))
            }
            Self::Snat(to, port, Some(first)) => {
                let (family, to) = (Family::of(*to), std::net::SocketAddr::new(*to, *first));
                write!(f, "snat {family} to {to}-{}{}", u16::MAX, random(port))
            }
            Self::Masquerade(port) => write!(f, "masquerade{}", random(port)),
            Self::Reject => f.write_str("reject"),
            Self::RejectWithTcpReset => f.write_str("reject with tcp reset"),
            Self::ChangeSet {
                set,
                key,
                value,
                timeout,
            } => {
                let verb = timeout.map_or("delete", |_| "update");
                let timeout = timeout.map_or_else(String::new, |it| match it.subsec_millis() {
                    0 => format!(" timeout {}s", it.as_secs()),
                    _ => format!(" timeout {}ms", it.as_millis()),
                });
                let value = join(value.map(|it| format!(" : {it}")), "");
                write!(f, "{verb} @{set} {{ {key}{timeout}{value} }}")
            }
        }
    }
}

impl Display for Rule {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(&join(&self.statements, " "))?;
        (self.comment.iter()).try_for_each(|comment| write!(f, " comment \"{comment}\""))
    }
}

impl Set {
    /// Returns whether the declaration names fields (`typeof`), because a type has no name.
    pub(crate) fn needs_typeof(&self) -> bool {
        self.key.iter().any(|it| type_name(*it).is_none())
    }

    fn declaration(&self) -> String {
        let has_typeof = self.needs_typeof();
        let types = |fields: &[Field]| {
            let names = fields.iter().map(|field| match type_name(*field) {
                Some(name) if !has_typeof => name.to_owned(),
                _ => field.to_string(),
            });
            join(names, " . ")
        };
        let keyword = if has_typeof { "typeof" } else { "type" };
        let mut text = format!("{keyword} {}", types(&self.key));
        match &self.data {
            SetData::None => {}
            SetData::Verdict => text += " : verdict",
            SetData::Fields(fields) => text = format!("{text} : {}", types(fields)),
        }
        if self.has_intervals {
            text += "; flags interval";
        }
        if let Some(size) = self.dynamic_size {
            let _ = write!(text, "; size {size}; flags dynamic,timeout");
        }
        if let Some(timeout) = self.timeout {
            let _ = write!(text, "; timeout {}s", timeout.as_secs());
        }
        text
    }

    /// Prints an element of this set.
    pub(crate) fn element_text(&self, element: &Element) -> String {
        let values = |fields: &[Field], first: &[u8], last: &[u8]| {
            let values = split_key(fields, first, last);
            values.map_or_else(|| format!("{first:02x?}"), |values| join(values, " . "))
        };
        let (first, last) = element.key_range();
        let key = values(&self.key, first, last);
        match (element.data(), &self.data) {
            (ElementData::None, _) => key,
            (ElementData::Verdict(verdict), _) => format!("{key} : {verdict}"),
            (ElementData::Value(bytes), SetData::Fields(fields)) => {
                format!("{key} : {}", values(fields, bytes, bytes))
            }
            (ElementData::Value(bytes), _) => format!("{key} : {bytes:02x?}"),
        }
    }
}

fn type_name(field: Field) -> Option<&'static str> {
    Some(match field.data_type() {
        DataType::Ipv4Address => "ipv4_addr",
        DataType::Ipv6Address => "ipv6_addr",
        DataType::Mac => "ether_addr",
        DataType::Protocol => "inet_proto",
        DataType::Port => "inet_service",
        DataType::Interface => "ifname",
        DataType::Mark => "mark",
        DataType::TcClass => "classid",
        _ => return None,
    })
}

fn chain_block(name: &str, chain: &Chain) -> String {
    let attachment = chain.attachment.map(|it| {
        let hook = format!("{:?}", it.hook).to_lowercase();
        let (chain_type, priority) = (it.chain_type, it.priority);
        format!("    type {chain_type} hook {hook} priority {priority}; policy accept;\n")
    });
    let rules = chain.rules.iter().map(|rule| format!("    {rule}\n"));
    let body = join(attachment.into_iter().chain(rules), "");
    format!("  chain {name} {{\n{body}  }}\n")
}

/// Prints a transaction. New chains and sets go into a table block, in which order does not matter.
fn script(changes: &[Change<'_>]) -> String {
    let (mut before, mut block, mut after) = (String::new(), String::new(), String::new());
    let elements = |verb: &str, name: &str, set: &Set, elements: &[&Element]| {
        let elements = join(elements.iter().map(|it| set.element_text(it)), ", ");
        format!("{verb} element inet {TABLE} {name} {{ {elements}, }}\n")
    };
    for change in changes {
        let _ = match change {
            Change::DeleteTable => {
                writeln!(before, "add table inet {TABLE}\ndelete table inet {TABLE}")
            }
            Change::AddTable(comment) => writeln!(block, "  comment \"{comment}\""),
            Change::AddExpectation => writeln!(
                block,
                "  ct expectation {EXPECTATION} {{ protocol udp; dport 9; timeout 1ms; size 0; \
                 l3proto ip; }}"
            ),
            Change::AddChain(..) => Ok(()),
            Change::AddRules(name, chain) => block.write_str(&chain_block(name, chain)),
            Change::DeleteRules(name) => writeln!(before, "flush chain inet {TABLE} {name}"),
            Change::DeleteChain(name) => writeln!(after, "delete chain inet {TABLE} {name}"),
            Change::AddSet(name, set) => {
                let kind = if set.data == SetData::None {
                    "set"
                } else {
                    "map"
                };
                writeln!(block, "  {kind} {name} {{ {}; }}", set.declaration())
            }
            Change::AddElements(name, set, all) => {
                after.write_str(&elements("add", name, set, all))
            }
            Change::DeleteElements(name, set, all) => {
                after.write_str(&elements("delete", name, set, all))
            }
            Change::DeleteSet(name) => writeln!(after, "delete set inet {TABLE} {name}"),
        };
    }
    if !block.is_empty() {
        block = format!("table inet {TABLE} {{\n{block}}}\n");
    }
    before + &block + &after
}

impl Table {
    /// Returns the `nft` script that replaces any existing table with this one.
    pub fn script(&self) -> String {
        script(&diff::rewrite(self))
    }

    /// Returns the `nft` script that turns the `installed` table into this one, or `None` if the
    /// writer would rewrite the whole table.
    pub fn script_from(&self, installed: &Self) -> Option<String> {
        let transactions = diff::update(installed, self)?;
        Some(transactions.iter().map(|it| script(it)).collect())
    }

    /// Returns whether the named set has an element that prints as `element`. This takes linear
    /// time, and is meant for tests.
    pub fn has(&self, set: &str, element: &str) -> bool {
        let set = self.sets.get(set);
        set.is_some_and(|set| {
            set.elements
                .iter()
                .any(|it| set.element_text(it) == element)
        })
    }
}
