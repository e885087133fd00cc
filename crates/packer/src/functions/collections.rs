//! Lists, sets and objects.

use std::collections::BTreeMap;

use super::{CallArguments, ITEMS_MAX, Result};
use crate::value::{HclValue, sort_and_dedup};

fn booleans(given: &CallArguments<'_>) -> Result<Vec<bool>> {
    let truth = |item: &HclValue| match item {
        HclValue::Bool(truth) => Ok(*truth),
        HclValue::Text(text) => Ok(text == "true"),
        other => Err(format!("the list has {}", other.kind())),
    };
    given.list(0)?.iter().map(truth).collect()
}

pub(super) fn alltrue(given: &CallArguments<'_>) -> Result {
    Ok(HclValue::Bool(
        booleans(given)?.into_iter().all(|truth| truth),
    ))
}

pub(super) fn anytrue(given: &CallArguments<'_>) -> Result {
    Ok(HclValue::Bool(
        booleans(given)?.into_iter().any(|truth| truth),
    ))
}

pub(super) fn chunklist(given: &CallArguments<'_>) -> Result {
    let items = given.list(0)?;
    let size = usize::try_from(given.integer(1)?).map_err(|_| "the size is negative".to_owned())?;
    let size = if size == 0 { items.len().max(1) } else { size };
    let chunks = items
        .chunks(size)
        .map(|chunk| HclValue::List(chunk.to_vec()));
    Ok(HclValue::List(chunks.collect()))
}

pub(super) fn coalesce(given: &CallArguments<'_>) -> Result {
    let there =
        |value: &&HclValue| !matches!(value, HclValue::Null) && **value != HclValue::from("");
    let found = given.0.iter().find(there);
    found
        .cloned()
        .ok_or_else(|| "no argument has a value".to_owned())
}

pub(super) fn coalescelist(given: &CallArguments<'_>) -> Result {
    let found = given
        .0
        .iter()
        .find(|value| !matches!(value, HclValue::List(items) if items.is_empty()));
    found
        .cloned()
        .ok_or_else(|| "all lists are empty".to_owned())
}

pub(super) fn compact(given: &CallArguments<'_>) -> Result {
    let there =
        |value: &&HclValue| !matches!(value, HclValue::Null) && **value != HclValue::from("");
    Ok(HclValue::List(
        given.list(0)?.iter().filter(there).cloned().collect(),
    ))
}

pub(super) fn concat(given: &CallArguments<'_>) -> Result {
    let mut all = Vec::new();
    for at in 0..given.0.len() {
        all.extend_from_slice(given.list(at)?);
    }
    Ok(HclValue::List(all))
}

pub(super) fn contains(given: &CallArguments<'_>) -> Result {
    Ok(HclValue::Bool(given.list(0)?.contains(&given.0[1])))
}

pub(super) fn distinct(given: &CallArguments<'_>) -> Result {
    let items = given.list(0)?;
    // Compare by serialized text, so that long lists stay fast.
    let mut seen = std::collections::BTreeSet::new();
    let fresh = |item: &&HclValue| seen.insert(item.to_json().to_string());
    Ok(HclValue::List(
        items.iter().filter(fresh).cloned().collect(),
    ))
}

pub(super) fn element(given: &CallArguments<'_>) -> Result {
    let items = given.list(0)?;
    let count = i64::try_from(items.len()).unwrap_or(i64::MAX);
    if count == 0 {
        return Err("the list is empty".to_owned());
    }
    let at = usize::try_from(given.integer(1)?.rem_euclid(count)).unwrap_or(0);
    Ok(items[at].clone())
}

pub(super) fn flatten(given: &CallArguments<'_>) -> Result {
    fn add(items: &[HclValue], all: &mut Vec<HclValue>) {
        for item in items {
            match item {
                HclValue::List(inner) => add(inner, all),
                other => all.push(other.clone()),
            }
        }
    }
    let mut all = Vec::new();
    add(given.list(0)?, &mut all);
    Ok(HclValue::List(all))
}

pub(super) fn index(given: &CallArguments<'_>) -> Result {
    let found = given.list(0)?.iter().position(|item| *item == given.0[1]);
    let place = found.and_then(|place| i64::try_from(place).ok());
    place
        .map(HclValue::from)
        .ok_or_else(|| "the list does not contain the value".to_owned())
}

pub(super) fn keys(given: &CallArguments<'_>) -> Result {
    let keys = given
        .object(0)?
        .keys()
        .map(|key| HclValue::from(key.as_str()));
    Ok(HclValue::List(keys.collect()))
}

pub(super) fn length(given: &CallArguments<'_>) -> Result {
    let length = match &given.0[0] {
        HclValue::List(items) => items.len(),
        HclValue::Object(items) => items.len(),
        HclValue::Text(text) => text.chars().count(),
        other => return Err(format!("{} has no length", other.kind())),
    };
    Ok(HclValue::from(i64::try_from(length).unwrap_or(i64::MAX)))
}

pub(super) fn lookup(given: &CallArguments<'_>) -> Result {
    let name = given.text(1)?;
    let found = given
        .object(0)?
        .get(name.as_ref())
        .or_else(|| given.0.get(2));
    found
        .cloned()
        .ok_or_else(|| format!("there is no `{name}` in it"))
}

pub(super) fn merge(given: &CallArguments<'_>) -> Result {
    let mut all = BTreeMap::new();
    for (at, value) in given.0.iter().enumerate() {
        if !matches!(value, HclValue::Null) {
            all.extend(given.object(at)?.clone());
        }
    }
    Ok(HclValue::Object(all))
}

pub(super) fn reverse(given: &CallArguments<'_>) -> Result {
    Ok(HclValue::List(
        given.list(0)?.iter().rev().cloned().collect(),
    ))
}

pub(super) fn setintersection(given: &CallArguments<'_>) -> Result {
    let mut items = given.list(0)?.to_vec();
    for at in 1..given.0.len() {
        let others = given.list(at)?;
        items.retain(|item| others.contains(item));
    }
    sort_and_dedup(&mut items);
    Ok(HclValue::List(items))
}

pub(super) fn setsubtract(given: &CallArguments<'_>) -> Result {
    let others = given.list(1)?;
    let mut items = given.list(0)?.to_vec();
    items.retain(|item| !others.contains(item));
    sort_and_dedup(&mut items);
    Ok(HclValue::List(items))
}

pub(super) fn setunion(given: &CallArguments<'_>) -> Result {
    let HclValue::List(mut items) = concat(given)? else {
        return Err("takes lists".to_owned());
    };
    sort_and_dedup(&mut items);
    Ok(HclValue::List(items))
}

pub(super) fn setproduct(given: &CallArguments<'_>) -> Result {
    let mut rows: Vec<Vec<HclValue>> = vec![Vec::new()];
    for at in 0..given.0.len() {
        let items = given.list(at)?;
        if rows
            .len()
            .saturating_mul(items.len())
            .saturating_mul(at + 1)
            > ITEMS_MAX
        {
            return Err(format!("the result has more than {ITEMS_MAX} items"));
        }
        let longer = |row: &Vec<HclValue>| {
            let row = row.clone();
            items.iter().map(move |item| {
                let mut row = row.clone();
                row.push(item.clone());
                row
            })
        };
        rows = rows.iter().flat_map(longer).collect();
    }
    Ok(HclValue::List(
        rows.into_iter().map(HclValue::List).collect(),
    ))
}

pub(super) fn slice(given: &CallArguments<'_>) -> Result {
    let items = given.list(0)?;
    let place =
        |at| usize::try_from(given.integer(at)?).map_err(|_| "an index is negative".to_owned());
    let (from, to) = (place(1)?, place(2)?);
    let found = items
        .get(from..to)
        .map(|part| HclValue::List(part.to_vec()));
    found.ok_or_else(|| {
        format!(
            "the list has {} items, so there is no slice {from} to {to}",
            items.len()
        )
    })
}

pub(super) fn sort(given: &CallArguments<'_>) -> Result {
    let mut texts = given.texts(0)?;
    texts.sort();
    Ok(HclValue::List(
        texts.into_iter().map(HclValue::Text).collect(),
    ))
}

pub(super) fn transpose(given: &CallArguments<'_>) -> Result {
    let mut turned: BTreeMap<String, HclValue> = BTreeMap::new();
    for (key, items) in given.object(0)? {
        let HclValue::List(items) = items else {
            return Err(format!("`{key}` must be a list, found {}", items.kind()));
        };
        for item in items {
            let name = item
                .to_text()
                .ok_or_else(|| format!("`{key}` must be a list of strings"))?;
            let row = turned
                .entry(name)
                .or_insert_with(|| HclValue::List(Vec::new()));
            if let HclValue::List(row) = row {
                row.push(HclValue::from(key.as_str()));
            }
        }
    }
    Ok(HclValue::Object(turned))
}

pub(super) fn values(given: &CallArguments<'_>) -> Result {
    Ok(HclValue::List(given.object(0)?.values().cloned().collect()))
}

pub(super) fn zipmap(given: &CallArguments<'_>) -> Result {
    let (keys, items) = (given.texts(0)?, given.list(1)?);
    if keys.len() != items.len() {
        return Err(format!(
            "there are {} keys but {} values",
            keys.len(),
            items.len()
        ));
    }
    Ok(HclValue::Object(
        keys.into_iter().zip(items.iter().cloned()).collect(),
    ))
}
