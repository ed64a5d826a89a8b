//! Compiles a rule to the kernel's expressions, which load, compare and store registers. The result
//! is what `nft` would generate, so that `nft` can list it.
//!
//! The attribute numbers are those of `enum nft_*_attributes`, and are named where they are used.

mod fields;

use super::message::{Encoder, LIST_ITEM};
use super::sets::anonymous_name;
use crate::model::{
    DataType, Direction, EXPECTATION, Element, Expr, Family, Field, Key, Operator, Rule, Set,
    SourcePort, Statement, Value, merge,
};

/// `NFT_REG_VERDICT`.
const VERDICT_REGISTER: u32 = 0;
// `enum nft_meta_keys` and `enum nft_ct_keys`, for the keys that are used in several places.
const META_PRIORITY: u32 = 2;
const META_MARK: u32 = 3;
const META_PKTTYPE: u32 = 19;
const CT_MARK: u32 = 3;
const CT_ZONE: u32 = 17;
/// `NFT_OBJECT_CT_EXPECT`.
pub(super) const EXPECTATION_TYPE: u32 = 9;
/// `NF_NAT_RANGE_PROTO_RANDOM_FULLY`.
const FULLY_RANDOM: u32 = 0x10;

/// One of the sixteen 32-bit data registers. A longer value continues in the following ones.
#[derive(Clone, Copy)]
struct Register(usize);

impl Register {
    const FIRST: Self = Self(0);
    /// The start of the upper half, which holds the input of a hash.
    const SCRATCH: Self = Self(8);

    /// Returns the first register after a value of `size` bytes in this one.
    const fn after(self, size: usize) -> Self {
        Self(self.0 + size.div_ceil(4))
    }

    /// Returns the kernel's number for the register, counted from `NFT_REG32_00`.
    const fn number(self) -> usize {
        8 + self.0
    }
}

/// The expressions of one rule, and the anonymous sets that must be created before it.
pub(super) struct RuleEncoder {
    pub(super) expressions: Encoder,
    pub(super) anonymous_sets: Vec<Set>,
    /// The batch's ID for the first of the anonymous sets.
    first_set_id: u32,
    /// The IP family, transport protocol and link type that earlier expressions have matched.
    family: Option<Value>,
    protocol: Option<Value>,
    is_ethernet: bool,
}

impl RuleEncoder {
    /// Compiles `rule`. Returns `None` if a value does not have the type of its field.
    pub(super) fn encode(rule: &Rule, first_set_id: u32) -> Option<Self> {
        let mut encoder = Self {
            expressions: Encoder::detached(),
            anonymous_sets: Vec::new(),
            first_set_id,
            family: None,
            protocol: None,
            is_ethernet: false,
        };
        for statement in &rule.statements {
            encoder.statement(statement)?;
        }
        Some(encoder)
    }

    fn expression(&mut self, name: &str, attributes: impl FnOnce(&mut Encoder) -> &mut Encoder) {
        const NAME: u16 = 1;
        const DATA: u16 = 2;
        self.expressions.nested(LIST_ITEM, |expression| {
            expression.string(NAME, name).nested(DATA, |data| {
                attributes(data);
            });
        });
    }

    fn statement(&mut self, statement: &Statement) -> Option<()> {
        let first = Register::FIRST;
        match statement {
            Statement::Compare(expr, operator, value) => self.compare(expr, *operator, *value)?,
            Statement::HasAnyFlag(field, flags) => {
                let none = Value::new(flags.data_type(), &[]);
                self.compare(&field.masked(*flags), Operator::NotEqual, none)?;
            }
            Statement::InList {
                field,
                values,
                negated,
            } => {
                self.evaluate(&Expr::Field(*field))?;
                let (name, id) = self.anonymous_set(list_set(*field, values)?);
                self.lookup(name, id, None, *negated);
            }
            Statement::InSet { key, set, negated } => {
                self.evaluate(key)?;
                self.lookup(set, None, None, *negated);
            }
            Statement::ExpiresWithin(time) => {
                let millis = u32::try_from(time.as_millis()).ok()?;
                self.load_expiration(first);
                self.compare_register(Operator::Below, &millis.to_be_bytes());
            }
            Statement::VerdictMap(key, map) => {
                self.evaluate(key)?;
                self.lookup(map, None, Some(VERDICT_REGISTER as usize), false);
            }
            Statement::Verdict(verdict) => {
                let (destination, data) = (1, 2);
                self.expression("immediate", |it| {
                    it.u32(destination, VERDICT_REGISTER).verdict(data, verdict)
                });
            }
            Statement::Counter => self.expression("counter", |it| it),
            Statement::Notrack => self.expression("notrack", |it| it),
            Statement::ExemptFromFlowtables => {
                let (kind, name) = (1, 2);
                self.expression("objref", |it| {
                    it.u32(kind, EXPECTATION_TYPE).string(name, EXPECTATION)
                });
            }
            Statement::Set(field, value) => self.set(*field, value)?,
            Statement::SetOriginalZone(zone) => {
                self.immediate(first, &zone.to_ne_bytes());
                self.store_ct(CT_ZONE, Some(Direction::Original));
            }
            Statement::ClampMss(size) => self.clamp_mss(*size),
            Statement::Dnat(family, to) => {
                self.nat(true, *family, to, SourcePort::Preserved, None)?;
            }
            Statement::SnatTo(family, to) => {
                self.nat(false, *family, to, SourcePort::Preserved, None)?;
            }
            Statement::Snat(to, port, first_port) => {
                self.nat(false, Family::of(*to), &(*to).into(), *port, *first_port)?;
            }
            Statement::Masquerade(SourcePort::Preserved) => self.expression("masq", |it| it),
            Statement::Masquerade(SourcePort::Random) => {
                let flags = 1;
                self.expression("masq", |it| it.u32(flags, FULLY_RANDOM));
            }
            // `NFT_REJECT_ICMPX_UNREACH` with `NFT_REJECT_ICMPX_PORT_UNREACH`.
            Statement::Reject => self.reject(2, 1),
            Statement::RejectWithTcpReset => {
                self.require(Field::L4Proto, Value::TCP);
                // `NFT_REJECT_TCP_RST`.
                self.reject(1, 0);
            }
            Statement::ChangeSet {
                set,
                key,
                value,
                timeout,
            } => {
                let value_register = first.after(self.evaluate(key)?);
                if let Some(field) = value {
                    self.load(*field, value_register);
                }
                let (name, operation, key, data, expiry) = (1, 3, 4, 5, 6);
                let (update, delete) = (1, 2);
                self.expression("dynset", |it| {
                    it.string(name, set).size(key, first.number());
                    if value.is_some() {
                        it.size(data, value_register.number());
                    }
                    match timeout {
                        Some(timeout) => it.u32(operation, update).duration(expiry, *timeout),
                        None => it.u32(operation, delete),
                    }
                });
            }
        }
        Some(())
    }

    /// Evaluates `expr` into the first register. Returns the size of the result in bytes, or 0 for
    /// a lookup in a named map, whose type only the kernel checks.
    fn evaluate(&mut self, expr: &Expr) -> Option<usize> {
        self.require_headers(expr);
        self.evaluate_into(expr, Register::FIRST)
    }

    fn evaluate_into(&mut self, expr: &Expr, register: Register) -> Option<usize> {
        match expr {
            Expr::Value(value) => {
                self.immediate(register, value.first());
                return Some(value.first().len());
            }
            Expr::Field(field) => self.load(*field, register),
            Expr::And(field, mask) => {
                self.load(*field, register);
                self.bitwise(register, of_type(*field, mask)?.first(), None);
            }
            Expr::Or(field, bits) => {
                self.load(*field, register);
                let bits = of_type(*field, bits)?.first();
                let others: Vec<u8> = bits.iter().map(|byte| !byte).collect();
                self.bitwise(register, &others, Some(bits));
            }
            Expr::Concat(parts) => {
                let mut next = register;
                for part in parts {
                    next = next.after(self.evaluate_into(part, next)?);
                }
                return Some(4 * (next.0 - register.0));
            }
            Expr::Map(key, map) if register.0 == 0 => {
                self.evaluate_into(key, register)?;
                self.lookup(map, None, Some(register.number()), false);
                return Some(0);
            }
            Expr::Map(..) | Expr::InlineMap(..) => return None,
        }
        expr.field().map(|field| field.data_type().size())
    }

    fn immediate(&mut self, to: Register, bytes: &[u8]) {
        let (destination, data) = (1, 2);
        self.expression("immediate", |it| {
            it.size(destination, to.number()).value(data, bytes)
        });
    }

    /// Replaces a register with `register & keep ^ flip`.
    fn bitwise(&mut self, register: Register, keep: &[u8], flip: Option<&[u8]>) {
        let (source, destination, length, mask, xor) = (1, 2, 3, 4, 5);
        self.expression("bitwise", |it| {
            it.size(source, register.number());
            it.size(destination, register.number());
            it.size(length, keep.len()).value(mask, keep);
            it.value(xor, flip.unwrap_or(&[0; 16][..keep.len()]))
        });
    }

    fn compare(&mut self, expr: &Expr, operator: Operator, value: Value) -> Option<()> {
        let field = expr.field()?;
        of_type(field, &value)?;
        if let (Expr::Field(Field::IpFamily | Field::L4Proto), Operator::Equal) = (expr, operator) {
            self.require(field, Value::new(field.data_type(), value.first()));
            return Some(());
        }
        self.evaluate(expr)?;
        let (first, last) = (value.first(), value.last());
        let is_address = matches!(
            value.data_type(),
            DataType::Ipv4Address | DataType::Ipv6Address
        );
        match value.prefix_length() {
            _ if !value.is_range() => self.compare_register(operator, first),
            Some(bits @ 1..) if value.data_type() == DataType::Interface => {
                self.compare_register(operator, &first[..bits / 8]);
            }
            Some(_) if is_address => {
                let mask: Vec<u8> = first.iter().zip(last).map(|(a, b)| !(a ^ b)).collect();
                self.bitwise(Register::FIRST, &mask, None);
                self.compare_register(operator, first);
            }
            _ => {
                let (source, operation, from, to) = (1, 2, 3, 4);
                self.expression("range", |it| {
                    it.size(source, Register::FIRST.number());
                    it.u32(operation, (operator == Operator::NotEqual).into());
                    it.value(from, first).value(to, last)
                });
            }
        }
        Some(())
    }

    fn compare_register(&mut self, operator: Operator, bytes: &[u8]) {
        // `enum nft_cmp_ops`.
        let operator = match operator {
            Operator::Equal => 0,
            Operator::NotEqual => 1,
            Operator::Below => 2,
            Operator::AtLeast => 5,
        };
        let (source, operation, data) = (1, 2, 3);
        self.expression("cmp", |it| {
            it.size(source, Register::FIRST.number());
            it.u32(operation, operator).value(data, bytes)
        });
    }

    /// Registers an anonymous set. Returns its name pattern and its ID in the batch.
    fn anonymous_set(&mut self, set: Set) -> (&'static str, Option<u32>) {
        let name = anonymous_name(&set);
        let id = (self.first_set_id..).nth(self.anonymous_sets.len());
        self.anonymous_sets.push(set);
        (name, id)
    }

    /// Looks up the key in the first register. `result` is the register for a map's value.
    fn lookup(&mut self, set: &str, set_id: Option<u32>, result: Option<usize>, negated: bool) {
        let (name, source, destination, id, flags) = (1, 2, 3, 4, 5);
        self.expression("lookup", |it| {
            if let Some(set_id) = set_id {
                it.u32(id, set_id);
            }
            if let Some(register) = result {
                it.size(destination, register);
            }
            it.string(name, set).size(source, Register::FIRST.number());
            it.u32(flags, negated.into())
        });
    }

    fn set(&mut self, target: Field, value: &Expr) -> Option<()> {
        match value {
            Expr::InlineMap(key, pairs) => {
                let pairs = pairs.iter().map(|(from, to)| {
                    let (from, to) = (of_type(*key, from)?, of_type(target, to)?);
                    Some(Key::new(*from).maps_to(Key::new(*to)))
                });
                let map = Set::map([*key], [target]).with_elements(pairs.collect::<Option<_>>()?);
                self.evaluate(&Expr::Field(*key))?;
                let (name, id) = self.anonymous_set(map);
                self.lookup(name, id, Some(Register::FIRST.number()), false);
            }
            Expr::Value(value) => self.immediate(Register::FIRST, of_type(target, value)?.first()),
            _ => drop(self.evaluate(value)?),
        }
        let meta_key = match target {
            Field::Mark => META_MARK,
            Field::Priority => META_PRIORITY,
            Field::PacketType => META_PKTTYPE,
            Field::CtMark => {
                self.store_ct(CT_MARK, None);
                return Some(());
            }
            _ => return None,
        };
        let (key, source) = (2, 3);
        self.expression("meta", |it| {
            it.u32(key, meta_key).size(source, Register::FIRST.number())
        });
        Some(())
    }

    fn store_ct(&mut self, ct_key: u32, tuple: Option<Direction>) {
        let source = 4;
        self.expression("ct", |it| {
            ct_attributes(it.size(source, Register::FIRST.number()), ct_key, tuple)
        });
    }

    fn clamp_mss(&mut self, size: u16) {
        self.immediate(Register::FIRST, &size.to_be_bytes());
        let (kind, offset, length, operation, source) = (2, 3, 4, 6, 7);
        let (mss_option, tcp_options) = (2, 1);
        self.expression("exthdr", |it| {
            it.u32(operation, tcp_options).bytes(kind, &[mss_option]);
            // The size follows the option's kind and length.
            it.u32(offset, 2).u32(length, 2);
            it.size(source, Register::FIRST.number())
        });
    }

    fn nat(
        &mut self,
        is_dnat: bool,
        ip: Family,
        to: &Expr,
        port: SourcePort,
        lowest_port: Option<u16>,
    ) -> Option<()> {
        let size = Field::Daddr(ip).data_type().size();
        let is_map = matches!(to, Expr::Map(..));
        let has_port = is_dnat && is_map;
        if self.evaluate(to)? != size && !is_map {
            return None;
        }
        let ports = [size, size + 4].map(|at| Register::FIRST.after(at));
        if let Some(lowest) = lowest_port {
            self.immediate(ports[0], &lowest.to_be_bytes());
            self.immediate(ports[1], &u16::MAX.to_be_bytes());
        }
        let (kind, family, address, first_port, last_port, flags) = (1, 2, 3, 5, 6, 7);
        self.expression("nat", |it| {
            it.u32(kind, is_dnat.into());
            it.u32(family, Value::from(ip).first()[0].into());
            if has_port || lowest_port.is_some() {
                it.size(first_port, ports[0].number());
            }
            if lowest_port.is_some() {
                it.size(last_port, ports[1].number());
            }
            if port == SourcePort::Random {
                it.u32(flags, FULLY_RANDOM);
            }
            it.size(address, Register::FIRST.number())
        });
        Some(())
    }

    fn reject(&mut self, reject_type: u32, icmp_code: u8) {
        let (kind, code) = (1, 2);
        self.expression("reject", |it| {
            it.u32(kind, reject_type).bytes(code, &[icmp_code])
        });
    }
}

fn ct_attributes(data: &mut Encoder, ct_key: u32, tuple: Option<Direction>) -> &mut Encoder {
    let (key, direction) = (2, 3);
    if let Some(tuple) = tuple {
        data.bytes(direction, &[(tuple == Direction::Reply).into()]);
    }
    data.u32(key, ct_key)
}

/// Returns `value` if it has the representation that `field` needs.
fn of_type(field: Field, value: &Value) -> Option<&Value> {
    (field.data_type().accepts(value.data_type())).then_some(value)
}

/// Returns the anonymous set of `values`. Ranges that overlap or touch are merged, because the
/// kernel rejects overlaps.
fn list_set(field: Field, values: &[Value]) -> Option<Set> {
    let values = values.iter().map(|it| of_type(field, it).copied());
    let mut values: Vec<Value> = values.collect::<Option<_>>()?;
    let mut set = Set::new([field]);
    if values.iter().any(Value::is_range) {
        set = set.with_intervals();
        values = merge(values);
    }
    Some(set.with_elements(values.into_iter().map(Element::new).collect()))
}
