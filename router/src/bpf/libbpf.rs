//! Loads the programs that aya cannot: those that call kfuncs, and netfilter programs. They share
//! the maps of an object that aya has loaded.

use std::cell::RefCell;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

use aya::Ebpf;
use aya::maps::Map;
use libbpf_rs::{MapCore, MapFlags, Object, ObjectBuilder, OpenObject, PrintLevel, set_print};

/// The number of lines at the end of libbpf's log that an error message includes.
const LOG_LINES: usize = 6;

thread_local! {
    /// libbpf's warnings, which it would otherwise print to stderr.
    static LOG: RefCell<String> = const { RefCell::new(String::new()) };
}

/// Descriptors of some of aya's maps, by name.
#[derive(Default)]
pub(super) struct SharedMaps(Vec<(&'static str, OwnedFd)>);

impl SharedMaps {
    /// Call this before the maps are taken out of `ebpf`.
    pub(super) fn new(ebpf: &Ebpf, names: &[&'static str]) -> Result<Self, String> {
        let maps = names.iter().map(|name| {
            let Some(
                Map::Array(map)
                | Map::PerCpuArray(map)
                | Map::HashMap(map)
                | Map::LruHashMap(map)
                | Map::ProgramArray(map)
                | Map::Queue(map)
                | Map::LpmTrie(map),
            ) = ebpf.map(name)
            else {
                return Err(format!("the BPF map {name} is missing"));
            };
            let fd = map.fd().as_fd().try_clone_to_owned();
            Ok((*name, fd.map_err(|e| e.to_string())?))
        });
        maps.collect::<Result<_, _>>().map(Self)
    }

    /// Loads the object file `elf`, after `prepare` has configured it. Its programs may use only
    /// these maps and those that `prepare` enables. Globals are in the map `.rodata`.
    pub(super) fn load(
        &self,
        elf: &[u8],
        prepare: impl FnOnce(&mut OpenObject) -> libbpf_rs::Result<()>,
    ) -> Result<Object, String> {
        let record = |_, text: String| LOG.with_borrow_mut(|log| log.push_str(&text));
        set_print(Some((PrintLevel::Warn, record)));
        let load = || {
            let mut object = ObjectBuilder::default().open_memory(elf)?;
            for mut map in object.maps_mut() {
                // libbpf puts the object's name before that of a section.
                let own = map.name().to_string_lossy().into_owned();
                let own = &own[own.find('.').unwrap_or(0)..];
                match self.0.iter().find(|(name, _)| own == *name) {
                    Some((_, fd)) => map.reuse_fd(fd.as_fd())?,
                    None => map.set_autocreate(false)?,
                }
            }
            prepare(&mut object)?;
            object.load()
        };
        let (loaded, log) = (load(), LOG.take());
        loaded.map_err(|error| {
            let lines: Vec<_> = log.lines().collect();
            let last = lines[lines.len().saturating_sub(LOG_LINES)..].join("; ");
            format!("{error:#} ({last})")
        })
    }
}

/// Writes `program` to a slot of the object's program array `map`.
pub(super) fn set_program(
    object: &Object,
    map: &str,
    slot: u32,
    program: BorrowedFd<'_>,
) -> Result<(), String> {
    let slots = object.maps().find(|it| it.name() == map);
    let fd = program.as_raw_fd().to_ne_bytes();
    (slots.ok_or("the object is incomplete")?)
        .update(&slot.to_ne_bytes(), &fd, MapFlags::ANY)
        .map_err(|e| e.to_string())
}

/// Makes libbpf create the maps with these names.
pub(super) fn create_maps(object: &mut OpenObject, names: &[&str]) -> libbpf_rs::Result<()> {
    (object.maps_mut())
        .filter(|map| {
            names
                .iter()
                .any(|it| map.name().to_string_lossy().ends_with(it))
        })
        .try_for_each(|mut map| map.set_autocreate(true))
}

pub(super) fn only_program(object: &Object) -> Result<OwnedFd, String> {
    let program = object.progs().next().ok_or("the object is incomplete")?;
    program
        .as_fd()
        .try_clone_to_owned()
        .map_err(|e| e.to_string())
}
