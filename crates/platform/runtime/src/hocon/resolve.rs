//! Resolves substitutions and merges parsed assignments into one tree of values.
//!
//! A [`Slot`] holds the history of assignments to one key. Object literals are distributed over the
//! slots of their members, so `a { b = 1 }` and `a.b = 1` are equivalent. Every assignment has a
//! sequence number that gives its position in reading order. A slot's value is the result of
//! merging its assignments in that order. A substitution that refers to its own key sees only
//! earlier assignments, which makes `path = ${path} "more"` work.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::rc::Rc;

use super::{
    Environment, Error, Kind, MAX_RESOLUTION_DEPTH, MAX_RESOLUTION_WORK, MissingVariables, Object,
    Origin, Value,
};

pub(super) enum Expression {
    Literal(Value),
    Array(Vec<Expression>, Origin),
    Object(Box<Slot>),
    Substitution(Substitution),
    /// Adjacent strings, lists or objects in one HOCON value, which are concatenated.
    Concatenation(Vec<Piece>, Origin),
}

pub(super) enum Piece {
    Value(Expression),
    /// The whitespace between two parts of a HOCON concatenation. It is kept only if the
    /// concatenation yields a string.
    Whitespace(String),
}

pub(super) struct Substitution {
    pub(super) path: Vec<String>,
    /// The path of the HOCON object into which the substitution's file was included. The `${...}`
    /// substitution is looked up relative to this path first.
    pub(super) base: Rc<[String]>,
    /// The path of the key whose value contains this substitution.
    pub(super) key_path: Rc<[String]>,
    /// The position of the `${...}` substitution in the order in which the configuration is read.
    /// Assignments with higher sequence numbers come after it.
    pub(super) sequence: u64,
    pub(super) optional: bool,
    pub(super) origin: Origin,
}

pub(super) struct Assignment {
    pub(super) sequence: u64,
    pub(super) append: bool,
    pub(super) origin: Origin,
    pub(super) value: Expression,
}

pub(super) struct Slot {
    path: Rc<[String]>,
    origin: Origin,
    /// The positions in reading order, ascending, at which an object literal or a dotted key made
    /// this HOCON key's value an object.
    object_marks: Vec<u64>,
    /// All assignments to this HOCON key other than object literals, in the order in which they
    /// were read.
    history: Vec<Assignment>,
    members: BTreeMap<String, Slot>,
}

impl Slot {
    pub(super) fn new(path: Rc<[String]>, origin: Origin) -> Self {
        Self {
            path,
            origin,
            object_marks: Vec::new(),
            history: Vec::new(),
            members: BTreeMap::new(),
        }
    }

    pub(super) fn mark_object(&mut self, sequence: u64) {
        self.object_marks.push(sequence);
    }

    /// Records a HOCON assignment to the key at the path `keys` below this key.
    pub(super) fn assign(&mut self, keys: &[String], assignment: Assignment) {
        let Some((key, rest)) = keys.split_first() else {
            match assignment.value {
                Expression::Object(slot) if !assignment.append => self.merge(*slot),
                _ => self.history.push(assignment),
            }
            return;
        };
        self.mark_object_if_newer(assignment.first_sequence());
        let path = &self.path;
        let member = self.members.entry(key.clone()).or_insert_with(|| {
            let path: Vec<String> = path.iter().chain([key]).cloned().collect();
            Slot::new(Rc::from(path), assignment.origin.clone())
        });
        member.assign(rest, assignment);
    }

    /// Adds the assignments in `later`, which were parsed afterwards, to those of this HOCON key.
    pub(super) fn merge(&mut self, later: Slot) {
        if self.object_marks.is_empty() && self.history.is_empty() && self.members.is_empty() {
            *self = later;
            return;
        }
        self.object_marks.extend(later.object_marks);
        self.history.extend(later.history);
        for (key, slot) in later.members {
            match self.members.entry(key) {
                Entry::Occupied(mut member) => member.get_mut().merge(slot),
                Entry::Vacant(vacant) => {
                    vacant.insert(slot);
                }
            }
        }
    }

    fn mark_object_if_newer(&mut self, sequence: u64) {
        if self.object_marks.last().is_none_or(|last| *last < sequence) {
            self.object_marks.push(sequence);
        }
    }

    fn is_object_between(&self, after: u64, before: u64) -> bool {
        let first = self.object_marks.partition_point(|mark| *mark <= after);
        self.object_marks.get(first).is_some_and(|mark| *mark < before)
    }
}

impl Assignment {
    /// Returns the position in reading order at which this HOCON assignment starts. An object's
    /// members are numbered before the assignment of the object itself.
    fn first_sequence(&self) -> u64 {
        match &self.value {
            Expression::Object(slot) => slot.object_marks.first().copied().unwrap_or(self.sequence),
            _ => self.sequence,
        }
    }
}

/// The result of looking up the value of a key path in a HOCON configuration.
#[derive(Clone)]
enum Lookup {
    /// The configuration assigns no value to the key path.
    Absent,
    /// A parent of the key path was set to a non-object value, which hides earlier assignments to
    /// the path.
    Hidden,
    Present(Value),
}

impl Lookup {
    fn overlay(&mut self, above: Lookup) {
        match above {
            Lookup::Absent => {}
            Lookup::Hidden => *self = Lookup::Hidden,
            Lookup::Present(value) => {
                *self = Lookup::Present(match std::mem::replace(self, Lookup::Absent) {
                    Lookup::Present(below) => below.merged_with(value),
                    _ => value,
                });
            }
        }
    }

    fn value(self) -> Option<Value> {
        match self {
            Lookup::Present(value) => Some(value),
            Lookup::Absent | Lookup::Hidden => None,
        }
    }
}

/// The upper bound on reading-order positions with which a lookup considers every HOCON assignment.
const NO_LIMIT: u64 = u64::MAX;

pub(super) fn resolve(
    root: &Slot,
    missing: MissingVariables,
    origin: &Origin,
    environment: &Environment,
) -> Result<Value, Error> {
    let mut resolver = Resolver {
        root,
        environment,
        cache: HashMap::new(),
        in_progress: Vec::new(),
        missing,
        depth: 0,
        work: 0,
    };
    let result = resolver.value(root, &[], 0, NO_LIMIT);
    // Report undefined variables first, because they may be the cause of any other error.
    if let Some(error) = resolver.missing.into_error() {
        return Err(error);
    }
    let empty = || Value::new(origin, Kind::Object(Object::new()));
    Ok(result?.value().unwrap_or_else(empty))
}

/// A HOCON lookup: the key path, and the position in reading order before which assignments count.
type Query = (Vec<String>, u64);

struct Resolver<'a> {
    root: &'a Slot,
    environment: &'a Environment,
    cache: HashMap<Query, Lookup>,
    in_progress: Vec<Query>,
    missing: MissingVariables,
    depth: usize,
    work: usize,
}

impl<'a> Resolver<'a> {
    /// Resolves the HOCON value at the key path `rest` below `slot`, using only the assignments
    /// whose position in reading order is strictly between `after` and `before`.
    fn value(
        &mut self,
        slot: &'a Slot,
        rest: &[String],
        after: u64,
        before: u64,
    ) -> Result<Lookup, Error> {
        self.enter(&slot.origin)?;
        let mut found = Lookup::Absent;
        let mut from = after;
        let first = slot.history.partition_point(|assignment| assignment.sequence <= after);
        for assignment in &slot.history[first..] {
            let sequence = assignment.sequence;
            if sequence >= before {
                break;
            }
            self.overlay_members(slot, rest, from, sequence, &mut found)?;
            if rest.is_empty() && after == 0 {
                // Memoise the key's previous value for self-references. Otherwise a key that refers
                // to itself n times would be resolved 2ⁿ times.
                self.charge_lookup(&found, &assignment.origin)?;
                self.cache.insert((slot.path.to_vec(), sequence), found.clone());
            }
            if assignment.append {
                if rest.is_empty() {
                    let previous = match after {
                        0 => std::mem::replace(&mut found, Lookup::Absent),
                        _ => self.lookup(&slot.path, sequence, &assignment.origin)?,
                    };
                    found = Lookup::Present(self.append_to_list(previous, assignment)?);
                } else {
                    found = Lookup::Hidden;
                }
            } else if let Some(value) = self.evaluate(&assignment.value)? {
                found.overlay(descend(value, rest));
            }
            from = sequence;
        }
        self.overlay_members(slot, rest, from, before, &mut found)?;
        self.depth -= 1;
        Ok(found)
    }

    /// Merges into `found` the assignments to a HOCON object's members whose position in reading
    /// order is strictly between `after` and `before`.
    fn overlay_members(
        &mut self,
        slot: &'a Slot,
        rest: &[String],
        after: u64,
        before: u64,
        found: &mut Lookup,
    ) -> Result<(), Error> {
        if !slot.is_object_between(after, before) {
            return Ok(());
        }
        match rest.split_first() {
            None => {
                let mut members = Object::new();
                for (key, member) in &slot.members {
                    if let Some(value) = self.value(member, &[], after, before)?.value() {
                        members.insert(key.clone(), value);
                    }
                }
                let value = Value::new(&slot.origin, Kind::Object(members));
                found.overlay(Lookup::Present(value));
            }
            Some((key, rest)) => {
                if matches!(found, Lookup::Hidden) {
                    *found = Lookup::Absent;
                }
                if let Some(member) = slot.members.get(key) {
                    let above = self.value(member, rest, after, before)?;
                    found.overlay(above);
                }
            }
        }
        Ok(())
    }

    fn evaluate(&mut self, expression: &'a Expression) -> Result<Option<Value>, Error> {
        match expression {
            Expression::Literal(value) => {
                self.charge_work(value.weight(), &value.origin)?;
                Ok(Some(value.clone()))
            }
            Expression::Array(items, origin) => {
                self.enter(origin)?;
                let mut values = Vec::new();
                for item in items {
                    values.extend(self.evaluate(item)?);
                }
                self.depth -= 1;
                Ok(Some(Value::new(origin, Kind::Array(values))))
            }
            Expression::Object(slot) => {
                let value = self.value(slot, &[], 0, NO_LIMIT)?.value();
                Ok(Some(
                    value.unwrap_or_else(|| Value::new(&slot.origin, Kind::Object(Object::new()))),
                ))
            }
            Expression::Substitution(substitution) => self.substitute(substitution),
            Expression::Concatenation(pieces, origin) => self.concatenate(pieces, origin),
        }
    }

    fn substitute(&mut self, substitution: &Substitution) -> Result<Option<Value>, Error> {
        let mut candidates = vec![[&substitution.base[..], &substitution.path[..]].concat()];
        if !substitution.base.is_empty() {
            candidates.push(substitution.path.clone());
        }
        for path in candidates {
            // A self-reference resolves to the key's previous value.
            let is_self_reference = path.starts_with(&substitution.key_path)
                || substitution.key_path.starts_with(&path);
            let before = if is_self_reference { substitution.sequence + 1 } else { NO_LIMIT };
            if let Lookup::Present(value) = self.lookup(&path, before, &substitution.origin)? {
                return Ok(Some(value));
            }
        }
        let name = substitution.path.join(".");
        if let Some(text) = self.environment.get(&name) {
            self.charge_work(text.len(), &substitution.origin)?;
            return Ok(Some(Value::new(&substitution.origin, Kind::String(text.to_owned()))));
        }
        if !substitution.optional {
            let escaped_name = name.escape_debug();
            let reason = format!(
                "`${{{escaped_name}}}` is neither a key of this configuration nor an \
                 environment variable; define it, or write `${{?{escaped_name}}}` if it is \
                 optional"
            );
            self.missing.add(&substitution.origin, &name, reason);
        }
        Ok(None)
    }

    fn lookup(&mut self, path: &[String], before: u64, origin: &Origin) -> Result<Lookup, Error> {
        let query = (path.to_vec(), before);
        if let Some(found) = self.cache.get(&query).cloned() {
            self.charge_lookup(&found, origin)?;
            return Ok(found);
        }
        if self.in_progress.contains(&query) {
            let name = path.join(".");
            let reason = format!("`${{{}}}` is a circular reference", name.escape_debug());
            return Err(Error::new(origin, reason));
        }
        self.in_progress.push(query);
        let found = self.value(self.root, path, 0, before)?;
        self.charge_lookup(&found, origin)?;
        if let Some(query) = self.in_progress.pop() {
            self.cache.insert(query, found.clone());
        }
        Ok(found)
    }

    fn concatenate(
        &mut self,
        pieces: &'a [Piece],
        origin: &Origin,
    ) -> Result<Option<Value>, Error> {
        self.enter(origin)?;
        let mut text = String::new();
        let mut result: Option<Value> = None;
        let mut has_text = false;
        for piece in pieces {
            let mut value = match piece {
                Piece::Whitespace(whitespace) => {
                    text.push_str(whitespace);
                    continue;
                }
                Piece::Value(expression) => match self.evaluate(expression)? {
                    Some(value) => value,
                    None => continue,
                },
            };
            let Some(mut below) = result.take() else {
                match value.text() {
                    Some(more) => {
                        text.push_str(more);
                        has_text = true;
                    }
                    None if has_text => return Err(concatenation_error(&value)),
                    None => result = Some(value),
                }
                continue;
            };
            match (&mut below.kind, &mut value.kind) {
                (Kind::Array(items), Kind::Array(more)) => items.append(more),
                (Kind::Object(_), Kind::Object(_)) => below = below.merged_with(value),
                _ => return Err(concatenation_error(&value)),
            }
            result = Some(below);
        }
        self.charge_work(text.len(), origin)?;
        self.depth -= 1;
        if result.is_some() {
            return Ok(result);
        }
        Ok(has_text.then(|| Value::new(origin, Kind::String(text))))
    }

    fn append_to_list(
        &mut self,
        previous: Lookup,
        assignment: &'a Assignment,
    ) -> Result<Value, Error> {
        let mut list = match previous {
            Lookup::Absent | Lookup::Hidden => {
                Value::new(&assignment.origin, Kind::Array(Vec::new()))
            }
            Lookup::Present(value) => value,
        };
        let Kind::Array(items) = &mut list.kind else {
            return Err(Error::new(
                &assignment.origin,
                format!(
                    "`+=` appends to a list, but the key's current value is {} (see {})",
                    list.type_description(),
                    list.origin
                ),
            ));
        };
        items.extend(self.evaluate(&assignment.value)?);
        Ok(list)
    }

    /// Increments the recursion depth of HOCON substitution resolution and checks its limit. The
    /// caller decrements the depth on success. An error aborts the whole resolution.
    fn enter(&mut self, origin: &Origin) -> Result<(), Error> {
        self.depth += 1;
        if self.depth > MAX_RESOLUTION_DEPTH {
            return Err(Error::new(
                origin,
                format!(
                    "substitutions are nested more than {MAX_RESOLUTION_DEPTH} levels deep; \
                     shorten the chain of references"
                ),
            ));
        }
        self.charge_work(1, origin)
    }

    fn charge_lookup(&mut self, found: &Lookup, origin: &Origin) -> Result<(), Error> {
        match found {
            Lookup::Present(value) => self.charge_work(value.weight(), origin),
            Lookup::Absent | Lookup::Hidden => self.charge_work(1, origin),
        }
    }

    fn charge_work(&mut self, weight: usize, origin: &Origin) -> Result<(), Error> {
        self.work = self.work.saturating_add(weight);
        if self.work > MAX_RESOLUTION_WORK {
            let reason = "substitutions expand this configuration beyond the size limit";
            return Err(Error::new(origin, reason));
        }
        Ok(())
    }
}

fn concatenation_error(value: &Value) -> Error {
    let kind = value.type_description();
    let reason = format!("{kind} cannot be concatenated with the preceding value on this line");
    Error::new(&value.origin, reason)
}

/// Looks up the key path `rest` inside an already resolved HOCON value.
fn descend(mut value: Value, rest: &[String]) -> Lookup {
    for key in rest {
        match value.kind {
            Kind::Object(mut members) => match members.remove(key) {
                Some(member) => value = member,
                None => return Lookup::Absent,
            },
            _ => return Lookup::Hidden,
        }
    }
    Lookup::Present(value)
}
