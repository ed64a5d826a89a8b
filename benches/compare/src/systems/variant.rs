//! Additional Viaduct configurations, given with `--variant`.

use std::str::FromStr;

use anyhow::{Context, ensure};
use toml::{Table, Value};

/// A named TOML fragment that is merged into the default agent configuration.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct ConfigVariant {
    pub(crate) name: String,
    pub(crate) toml: String,
}

impl FromStr for ConfigVariant {
    type Err = anyhow::Error;

    /// Parses `NAME=TOML`.
    fn from_str(text: &str) -> anyhow::Result<Self> {
        let (name, toml) = text
            .split_once('=')
            .context("a variant is NAME=TOML, as in tc='pods.attach = \"tc\"'")?;
        let known = |c: char| c.is_ascii_alphanumeric() || c == '-';
        ensure!(
            !name.is_empty() && name.chars().all(known),
            "{name:?} is no name: letters, digits and - are possible"
        );
        toml.parse::<Table>()
            .with_context(|| format!("the TOML of variant {name}"))?;
        Ok(Self {
            name: name.to_owned(),
            toml: toml.to_owned(),
        })
    }
}

/// Merges the TOML fragments in `extra` into the configuration `text`. Where a fragment has a table
/// and the configuration has an array of tables, the table is merged into every element. For
/// example, `pods.x = 1` sets `x` for every pod.
pub(crate) fn merge_toml(text: &str, extra: &[&str]) -> anyhow::Result<String> {
    let mut all: Table = text.parse().context("the usual configuration")?;
    for extra in extra {
        let extra: Table = extra
            .parse()
            .with_context(|| format!("the variant's TOML {extra:?}"))?;
        merge(&mut all, extra);
    }
    Ok(all.to_string())
}

fn merge(into: &mut Table, from: Table) {
    for (key, value) in from {
        match (into.get_mut(&key), value) {
            (Some(Value::Table(into)), Value::Table(from)) => merge(into, from),
            (Some(Value::Array(into)), Value::Table(from)) => {
                let tables = into.iter_mut().filter_map(Value::as_table_mut);
                tables.for_each(|into| merge(into, from.clone()));
            }
            (_, value) => {
                into.insert(key, value);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merges_into_tables_and_each_array_element() {
        let usual = "[workers]\ncount = 1\n[[pods]]\nname = \"a\"\n[[pods]]\nname = \"b\"\n";
        let extra = [
            "workers.cpus = [0]",
            "pods.attach = \"tc\"\nworkers.count = 2\nfast_path = true",
        ];
        let all: Table = merge_toml(usual, &extra)
            .expect("TOML")
            .parse()
            .expect("TOML again");
        let expected = "fast_path = true\n[workers]\ncount = 2\ncpus = [0]\n[[pods]]\nname = \"a\"\nattach = \"tc\"\n\
                        [[pods]]\nname = \"b\"\nattach = \"tc\"\n";
        assert_eq!(all, expected.parse().expect("TOML"));
    }

    #[test]
    fn malformed_variants_are_rejected() {
        let good: ConfigVariant = "tc=pods.attach = \"tc\"".parse().expect("a variant");
        assert_eq!(
            (good.name.as_str(), good.toml.as_str()),
            ("tc", "pods.attach = \"tc\"")
        );
        for bad in ["tc", "=a = 1", "a b=a = 1", "tc=a = ", "tc=[a"] {
            assert!(bad.parse::<ConfigVariant>().is_err(), "{bad}");
        }
    }
}
