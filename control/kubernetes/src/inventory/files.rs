//! Lists the objects in a file or in a tree of manifest files.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::manifests::{Inventory, holds_objects, read_file};

/// Lists the objects in the file `path`, or in the YAML and JSON files below the directory `path`.
///
/// # Errors
/// Fails if `path` itself cannot be read.
pub fn inventory_of_path(path: &Path) -> io::Result<Inventory> {
    let source = path.display().to_string();
    let mut inventory = Inventory {
        source: source.clone(),
        ..Inventory::default()
    };
    if path.is_dir() {
        add_directory(path, &mut inventory, &mut BTreeSet::new())?;
    } else if path.is_file() {
        inventory.add_file(&source, &read_file(path)?);
    } else {
        // A pipe, such as /dev/stdin.
        inventory.add_file(&source, &fs::read(path)?);
    }
    Ok(inventory)
}

/// Adds the files below `directory`, except hidden ones. `visited` stops loops of symbolic links.
fn add_directory(
    directory: &Path,
    inventory: &mut Inventory,
    visited: &mut BTreeSet<PathBuf>,
) -> io::Result<()> {
    if !visited.insert(directory.canonicalize()?) {
        return Ok(());
    }
    let paths = fs::read_dir(directory)?.map(|entry| Ok(entry?.path()));
    for path in paths.collect::<io::Result<BTreeSet<_>>>()? {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let extension = path.extension().unwrap_or_default().to_ascii_lowercase();
        let shown = path.display().to_string();
        let is_visible = !name.starts_with('.');
        let result = if is_visible && path.is_dir() {
            add_directory(&path, inventory, visited)
        } else if is_visible && matches!(extension.to_str(), Some("yaml" | "yml" | "json")) {
            read_file(&path).map(|bytes| inventory.add_file(&shown, &bytes))
        } else {
            if holds_objects(&path) {
                let cause = "the name starts with a dot, or does not end in .yaml, .yml or .json";
                inventory.skipped.push(format!("{shown}: {cause}"));
            }
            continue;
        };
        let error = result.err().map(|error| format!("{shown}: {error}"));
        inventory.unread.extend(error);
    }
    Ok(())
}
