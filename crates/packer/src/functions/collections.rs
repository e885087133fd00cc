//! Lists, sets and objects.

use std::collections::BTreeMap;

use super::{CallArguments, ITEMS_MAX, Result};
use crate::value::{HclValue, sort_and_dedup};

fn boolean_items(args: &CallArguments<'_>) -> Result<Vec<bool>> {
    let truth = |item: &HclValue| match item {
        HclValue::Bool(truth) => Ok(*truth),
        HclValue::Text(text) => Ok(text == "true"),
        other => Err(format!("expected booleans, found {}", other.kind())),
    };
    args.list(0)?.iter().map(truth).collect()
}

pub(super) fn alltrue(args: &CallArguments<'_>) -> Result {
    Ok(HclValue::Bool(
        boolean_items(args)?.into_iter().all(|truth| truth),
    ))
}

pub(super) fn anytrue(args: &CallArguments<'_>) -> Result {
    Ok(HclValue::Bool(
        boolean_items(args)?.into_iter().any(|truth| truth),
    ))
}

pub(super) fn chunklist(args: &CallArguments<'_>) -> Result {
    let items = args.list(0)?;
    let size = usize::try_from(args.integer(1)?)
        .map_err(|_| "the size must not be negative".to_owned())?;
    let size = if size == 0 { items.len().max(1) } else { size };
    let chunks = items
        .chunks(size)
        .map(|chunk| HclValue::List(chunk.to_vec()));
    Ok(HclValue::List(chunks.collect()))
}

pub(super) fn coalesce(args: &CallArguments<'_>) -> Result {
    let there =
        |value: &&HclValue| !matches!(value, HclValue::Null) && **value != HclValue::from("");
    let result = args.0.iter().find(there);
    result
        .cloned()
        .ok_or_else(|| "no argument has a value".to_owned())
}

pub(super) fn coalescelist(args: &CallArguments<'_>) -> Result {
    let first_list = args
        .0
        .iter()
        .find(|value| !matches!(value, HclValue::List(items) if items.is_empty()));
    first_list
        .cloned()
        .ok_or_else(|| "all lists are empty".to_owned())
}

pub(super) fn compact(args: &CallArguments<'_>) -> Result {
    let there =
        |value: &&HclValue| !matches!(value, HclValue::Null) && **value != HclValue::from("");
    Ok(HclValue::List(
        args.list(0)?.iter().filter(there).cloned().collect(),
    ))
}

pub(super) fn concat(args: &CallArguments<'_>) -> Result {
    let mut all = Vec::new();
    for at in 0..args.0.len() {
        all.extend_from_slice(args.list(at)?);
    }
    Ok(HclValue::List(all))
}

pub(super) fn contains(args: &CallArguments<'_>) -> Result {
    Ok(HclValue::Bool(args.list(0)?.contains(&args.0[1])))
}

pub(super) fn distinct(args: &CallArguments<'_>) -> Result {
    let items = args.list(0)?;
    // Compare by serialized text, so that long lists stay fast.
    let mut seen_items = std::collections::BTreeSet::new();
    let fresh = |item: &&HclValue| seen_items.insert(item.to_json().to_string());
    Ok(HclValue::List(
        items.iter().filter(fresh).cloned().collect(),
    ))
}

pub(super) fn element(args: &CallArguments<'_>) -> Result {
    let items = args.list(0)?;
    let count = i64::try_from(items.len()).unwrap_or(i64::MAX);
    if count == 0 {
        return Err("the list is empty".to_owned());
    }
    let at = usize::try_from(args.integer(1)?.rem_euclid(count)).unwrap_or(0);
    Ok(items[at].clone())
}

pub(super) fn flatten(args: &CallArguments<'_>) -> Result {
    fn add(items: &[HclValue], all: &mut Vec<HclValue>) {
        for item in items {
            match item {
                HclValue::List(inner) => add(inner, all),
                other => all.push(other.clone()),
            }
        }
    }
    let mut all = Vec::new();
    add(args.list(0)?, &mut all);
    Ok(HclValue::List(all))
}

pub(super) fn index(args: &CallArguments<'_>) -> Result {
    let position = args.list(0)?.iter().position(|item| *item == args.0[1]);
    let place = position.and_then(|place| i64::try_from(place).ok());
    place
        .map(HclValue::from)
        .ok_or_else(|| "the list does not contain the value".to_owned())
}

pub(super) fn keys(args: &CallArguments<'_>) -> Result {
    let keys = args
        .object(0)?
        .keys()
        .map(|key| HclValue::from(key.as_str()));
    Ok(HclValue::List(keys.collect()))
}

pub(super) fn length(args: &CallArguments<'_>) -> Result {
    let length = match &args.0[0] {
        HclValue::List(items) => items.len(),
        HclValue::Object(items) => items.len(),
        HclValue::Text(text) => text.chars().count(),
        other => return Err(format!("{} has no length", other.kind())),
    };
    Ok(HclValue::from(i64::try_from(length).unwrap_or(i64::MAX)))
}

pub(super) fn lookup(args: &CallArguments<'_>) -> Result {
    let name = args.text(1)?;
    let value = args.object(0)?.get(name.as_ref()).or_else(|| args.0.get(2));
    value
        .cloned()
        .ok_or_else(|| format!("the object has no attribute `{name}`"))
}

pub(super) fn merge(args: &CallArguments<'_>) -> Result {
    let mut all = BTreeMap::new();
    for (at, value) in args.0.iter().enumerate() {
        if !matches!(value, HclValue::Null) {
            all.extend(args.object(at)?.clone());
        }
    }
    Ok(HclValue::Object(all))
}

pub(super) fn reverse(args: &CallArguments<'_>) -> Result {
    Ok(HclValue::List(
        args.list(0)?.iter().rev().cloned().collect(),
    ))
}

pub(super) fn setintersection(args: &CallArguments<'_>) -> Result {
    let mut items = args.list(0)?.to_vec();
    for at in 1..args.0.len() {
        let others = args.list(at)?;
        items.retain(|item| others.contains(item));
    }
    sort_and_dedup(&mut items);
    Ok(HclValue::List(items))
}

pub(super) fn setsubtract(args: &CallArguments<'_>) -> Result {
    let others = args.list(1)?;
    let mut items = args.list(0)?.to_vec();
    items.retain(|item| !others.contains(item));
    sort_and_dedup(&mut items);
    Ok(HclValue::List(items))
}

pub(super) fn setunion(args: &CallArguments<'_>) -> Result {
    let HclValue::List(mut items) = concat(args)? else {
        return Err("the arguments must be lists".to_owned());
    };
    sort_and_dedup(&mut items);
    Ok(HclValue::List(items))
}

pub(super) fn setproduct(args: &CallArguments<'_>) -> Result {
    let mut rows: Vec<Vec<HclValue>> = vec![Vec::new()];
    for at in 0..args.0.len() {
        let items = args.list(at)?;
        if rows
            .len()
            .saturating_mul(items.len())
            .saturating_mul(at + 1)
            > ITEMS_MAX
        {
            return Err(format!("the result exceeds the limit of {ITEMS_MAX} items"));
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

pub(super) fn slice(args: &CallArguments<'_>) -> Result {
    let items = args.list(0)?;
    let place = |at| {
        usize::try_from(args.integer(at)?).map_err(|_| "an index must not be negative".to_owned())
    };
    let (from, to) = (place(1)?, place(2)?);
    let sublist = items
        .get(from..to)
        .map(|part| HclValue::List(part.to_vec()));
    sublist.ok_or_else(|| {
        format!(
            "the list has {} items, so the slice {from} to {to} is out of range",
            items.len()
        )
    })
}

pub(super) fn sort(args: &CallArguments<'_>) -> Result {
    let mut texts = args.texts(0)?;
    texts.sort();
    Ok(HclValue::List(
        texts.into_iter().map(HclValue::Text).collect(),
    ))
}

pub(super) fn transpose(args: &CallArguments<'_>) -> Result {
    let mut turned: BTreeMap<String, HclValue> = BTreeMap::new();
    for (key, items) in args.object(0)? {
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

pub(super) fn values(args: &CallArguments<'_>) -> Result {
    Ok(HclValue::List(args.object(0)?.values().cloned().collect()))
}

pub(super) fn zipmap(args: &CallArguments<'_>) -> Result {
    let (keys, items) = (args.texts(0)?, args.list(1)?);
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
