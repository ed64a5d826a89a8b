//! Encodes one transaction as an nfnetlink batch.

use rtnetlink::packet_core::{NLM_F_APPEND, NLM_F_CREATE};

use super::expressions::{EXPECTATION_TYPE, RuleEncoder};
use super::message::{Encoder, INET, MessageType, TABLE_NAME, comment_data};
use super::sets::{self, ELEMENT_LIST, ELEMENTS_SET, ELEMENTS_SET_ID, SET_NAME, WireElement};
use crate::error::NftError;
use crate::model::diff::Change;
use crate::model::{Chain, EXPECTATION, Element, Rule, Set, Value};

// `NFNL_MSG_BATCH_BEGIN` and `NFNL_MSG_BATCH_END`.
const BATCH_BEGIN: u16 = 16;
const BATCH_END: u16 = 17;
// `NFTA_TABLE_*`, `NFTA_CHAIN_*`, `NFTA_HOOK_*` and `NFTA_RULE_*`.
pub(crate) const TABLE_USERDATA: u16 = 6;
pub(crate) const CHAIN_NAME: u16 = 3;
pub(crate) const CHAIN_HOOK: u16 = 4;
const CHAIN_TYPE: u16 = 7;
pub(crate) const HOOK_NUMBER: u16 = 1;
const HOOK_PRIORITY: u16 = 2;
pub(crate) const RULE_CHAIN: u16 = 2;
pub(crate) const RULE_EXPRESSIONS: u16 = 4;
pub(crate) const RULE_USERDATA: u16 = 7;
/// The number of elements per message. A list is limited to 64 KB, and an element has at most
/// 440 bytes: two keys and a chain name.
const ELEMENTS_PER_MESSAGE: usize = 128;

/// The object that a netlink message changes, for error messages.
#[derive(Clone, Copy)]
enum Subject<'a> {
    Table,
    Chain(&'a str),
    Rule(&'a str, &'a Rule),
    Set(&'a str),
}

/// The messages of one transaction. A message's sequence number is its index.
pub(crate) struct Batch<'a> {
    table: &'a str,
    encoder: Encoder,
    subjects: Vec<Subject<'a>>,
    /// The number of sets created so far. Rules refer to anonymous sets by this number.
    sets: u32,
}

impl<'a> Batch<'a> {
    /// Encodes `changes` to the `inet` table named `table`.
    ///
    /// # Errors
    ///
    /// If a rule or an element has a value of the wrong type.
    pub(crate) fn new(table: &'a str, changes: &[Change<'a>]) -> Result<Self, NftError> {
        let mut batch = Self {
            table,
            encoder: Encoder::default(),
            subjects: vec![Subject::Table],
            sets: 0,
        };
        batch.encoder.message(BATCH_BEGIN, 0, 0, 0);
        for change in changes {
            batch.add(change)?;
            if batch.encoder.overflowed {
                return Err(NftError::Invalid(batch.describe(batch.subjects.len() - 1)));
            }
        }
        Ok(batch)
    }

    /// Ends the batch. The kernel checks a batch that lacks an end, and then discards it.
    pub(crate) fn end(&mut self) {
        self.encoder.message(BATCH_END, 0, 0, 0);
    }

    pub(crate) fn as_bytes(&self) -> &[u8] {
        self.encoder.as_bytes()
    }

    /// Names the object that the message with this sequence number changes.
    pub(crate) fn describe(&self, sequence: usize) -> String {
        match self.subjects.get(sequence) {
            None | Some(Subject::Table) => "the transaction".to_owned(),
            Some(Subject::Chain(name)) => format!("chain {name}"),
            Some(Subject::Rule(chain, rule)) => format!("the rule `{rule}` of chain {chain}"),
            Some(Subject::Set(name)) => format!("set {name}"),
        }
    }

    /// Starts a message about a rule in `chain`, in a table of any family.
    pub(crate) fn rule_message(
        &mut self,
        kind: MessageType,
        family: u8,
        chain: &'a str,
    ) -> &mut Encoder {
        let message = self.message_in(family, kind, Subject::Chain(chain));
        message.string(RULE_CHAIN, chain)
    }

    fn message(&mut self, kind: MessageType, subject: Subject<'a>) -> &mut Encoder {
        self.message_in(INET, kind, subject)
    }

    fn message_in(&mut self, family: u8, kind: MessageType, subject: Subject<'a>) -> &mut Encoder {
        let flags = match kind {
            MessageType::NewRule => NLM_F_CREATE | NLM_F_APPEND,
            MessageType::NewTable
            | MessageType::NewChain
            | MessageType::NewSet
            | MessageType::NewElements => NLM_F_CREATE,
            _ => 0,
        };
        let sequence = u32::try_from(self.subjects.len()).unwrap_or(0);
        self.subjects.push(subject);
        let message = self.encoder.message(kind.code(), flags, family, sequence);
        message.string(TABLE_NAME, self.table)
    }

    fn add(&mut self, change: &Change<'a>) -> Result<(), NftError> {
        match *change {
            Change::DeleteTable => {
                // Deleting a missing table is an error, and adding an existing one is not.
                self.message(MessageType::NewTable, Subject::Table);
                self.message(MessageType::DeleteTable, Subject::Table);
            }
            Change::AddTable(comment) => {
                let message = self.message(MessageType::NewTable, Subject::Table);
                message.bytes(TABLE_USERDATA, &comment_data(comment));
            }
            Change::AddExpectation => self.add_expectation(),
            Change::AddChain(name, chain) => self.add_chain(name, chain),
            Change::AddRules(name, chain) => {
                for rule in chain.rules() {
                    self.add_rule(name, rule)?;
                }
            }
            Change::DeleteRules(name) => {
                let message = self.message(MessageType::DeleteRule, Subject::Chain(name));
                message.string(RULE_CHAIN, name);
            }
            Change::DeleteChain(name) => {
                let message = self.message(MessageType::DeleteChain, Subject::Chain(name));
                message.string(CHAIN_NAME, name);
            }
            Change::AddSet(name, set) => {
                self.add_set(Subject::Set(name), name, set, false);
            }
            Change::AddElements(name, set, ref elements) => {
                self.change_elements(MessageType::NewElements, name, set, elements)?;
            }
            Change::DeleteElements(name, set, ref elements) => {
                self.change_elements(MessageType::DeleteElements, name, set, elements)?;
            }
            Change::DeleteSet(name) => {
                let message = self.message(MessageType::DeleteSet, Subject::Set(name));
                message.string(SET_NAME, name);
            }
        }
        Ok(())
    }

    fn add_expectation(&mut self) {
        // `NFTA_OBJ_*` and `NFTA_CT_EXPECT_*`.
        let (name, kind, data) = (2, 3, 4);
        let (family, protocol, port, timeout_ms, size) = (1, 2, 3, 4, 5);
        let message = self.message(MessageType::NewObject, Subject::Table);
        message
            .string(name, EXPECTATION)
            .u32(kind, EXPECTATION_TYPE);
        message.nested(data, |it| {
            // The kernel requires one family, but applies the object to both.
            it.bytes(family, &[0, Value::IPV4.first()[0]]);
            it.bytes(protocol, Value::UDP.first());
            it.bytes(port, &9_u16.to_be_bytes());
            it.bytes(timeout_ms, &1_u32.to_ne_bytes()).bytes(size, &[0]);
        });
    }

    fn add_chain(&mut self, name: &'a str, chain: &Chain) {
        let message = self.message(MessageType::NewChain, Subject::Chain(name));
        message.string(CHAIN_NAME, name);
        if let Some(attachment) = chain.attachment {
            message.string(CHAIN_TYPE, attachment.chain_type);
            message.nested(CHAIN_HOOK, |hook| {
                hook.u32(HOOK_NUMBER, attachment.hook as u32);
                hook.bytes(HOOK_PRIORITY, &attachment.priority.to_be_bytes());
            });
        }
    }

    fn add_rule(&mut self, chain: &'a str, rule: &'a Rule) -> Result<(), NftError> {
        let subject = Subject::Rule(chain, rule);
        let invalid = || NftError::Invalid(format!("the rule `{rule}` of chain {chain}"));
        let encoded = RuleEncoder::encode(rule, self.sets + 1).ok_or_else(invalid)?;
        for set in &encoded.anonymous_sets {
            let name = sets::anonymous_name(set);
            let id = self.add_set(subject, name, set, true);
            let elements = sets::wire_elements(set, &set.elements).ok_or_else(invalid)?;
            self.element_messages(MessageType::NewElements, subject, name, Some(id), &elements);
        }
        let message = self.message(MessageType::NewRule, subject);
        message.string(RULE_CHAIN, chain);
        message.nested(RULE_EXPRESSIONS, |it| it.attributes(&encoded.expressions));
        if let Some(comment) = &rule.comment {
            message.bytes(RULE_USERDATA, &comment_data(comment));
        }
        Ok(())
    }

    /// Creates a set, and returns its ID within the batch.
    fn add_set(&mut self, subject: Subject<'a>, name: &str, set: &Set, anonymous: bool) -> u32 {
        self.sets += 1;
        let id = self.sets;
        let message = self.message(MessageType::NewSet, subject);
        sets::declare(message.string(SET_NAME, name), set, id, anonymous);
        id
    }

    fn change_elements(
        &mut self,
        kind: MessageType,
        name: &'a str,
        set: &Set,
        elements: &[&Element],
    ) -> Result<(), NftError> {
        for some in elements.chunks(ELEMENTS_PER_MESSAGE) {
            let some = sets::wire_elements(set, some.iter().copied());
            let some =
                some.ok_or_else(|| NftError::Invalid(format!("an element of set {name}")))?;
            self.element_messages(kind, Subject::Set(name), name, None, &some);
        }
        Ok(())
    }

    /// Adds elements, as they were read from the kernel, to the named set.
    pub(crate) fn restore_elements(&mut self, set: &'a str, elements: &[WireElement<'_>]) {
        let subject = Subject::Set(set);
        self.element_messages(MessageType::NewElements, subject, set, None, elements);
    }

    /// Deletes elements by their keys, as they were read from the kernel.
    pub(crate) fn delete_keys(&mut self, set: &'a str, keys: &[Vec<u8>]) {
        let elements: Vec<_> = keys.iter().map(|it| WireElement::with_key(it)).collect();
        let subject = Subject::Set(set);
        self.element_messages(MessageType::DeleteElements, subject, set, None, &elements);
    }

    fn element_messages(
        &mut self,
        kind: MessageType,
        subject: Subject<'a>,
        set: &str,
        set_id: Option<u32>,
        elements: &[WireElement<'_>],
    ) {
        for some in elements.chunks(ELEMENTS_PER_MESSAGE) {
            let message = self.message(kind, subject).string(ELEMENTS_SET, set);
            if let Some(id) = set_id {
                message.u32(ELEMENTS_SET_ID, id);
            }
            message.nested(ELEMENT_LIST, |list| {
                for element in some {
                    element.encode(list, kind == MessageType::NewElements);
                }
            });
        }
    }
}
