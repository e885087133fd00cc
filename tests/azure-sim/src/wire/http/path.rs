//! Resource ids: the resource, collection or action that a path refers to.

/// A parsed Resource Manager path. Names keep the caller's case; comparisons ignore it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Target {
    /// The subscription id.
    pub subscription: String,
    /// `None` for paths at subscription scope.
    pub group: Option<String>,
    /// For example `Microsoft.Compute`; absent for resource groups themselves.
    pub provider: Option<String>,
    /// For example `galleries`, `images`.
    pub types: Vec<String>,
    /// One name per type, or one fewer if the last type is a collection or an action.
    pub names: Vec<String>,
}

impl Target {
    /// Parses `path`; `None` if it is not under a subscription.
    #[must_use]
    pub fn parse(path: &str) -> Option<Target> {
        let parts: Vec<&str> = path.split('/').filter(|part| !part.is_empty()).collect();
        let mut rest = parts.as_slice();
        let mut target = Target {
            subscription: take_keyed_segment(&mut rest, "subscriptions")?.to_owned(),
            ..Target::default()
        };
        if let Some(group) = take_keyed_segment(&mut rest, "resourceGroups") {
            target.group = Some(group.to_owned());
        }
        if let Some(provider) = take_keyed_segment(&mut rest, "providers") {
            target.provider = Some(provider.to_owned());
        }
        for pair in rest.chunks(2) {
            target.types.push(pair[0].to_owned());
            target
                .names
                .extend(pair.get(1).map(|name| (*name).to_owned()));
        }
        Some(target)
    }

    /// The types in lower case with slashes: `galleries/images/versions`.
    #[must_use]
    pub fn route(&self) -> String {
        self.types.join("/").to_ascii_lowercase()
    }

    /// Whether the path ends in a type, which is a collection or an action on the preceding
    /// resource.
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.types.len() > self.names.len()
    }

    /// The path without its last type, such as the target of an action.
    #[must_use]
    pub fn parent(&self) -> Target {
        let mut parent = self.clone();
        if parent.is_open() {
            parent.types.pop();
        } else {
            parent.types.pop();
            parent.names.pop();
        }
        parent
    }

    /// The last name, or an empty string.
    #[must_use]
    pub fn name(&self) -> &str {
        self.names.last().map_or("", String::as_str)
    }

    /// The group, or an empty string.
    #[must_use]
    pub fn group(&self) -> &str {
        self.group.as_deref().unwrap_or_default()
    }

    /// The path as the caller wrote it.
    #[must_use]
    pub fn id(&self) -> String {
        let mut id = format!("/subscriptions/{}", self.subscription);
        if let Some(group) = &self.group {
            id.extend(["/resourceGroups/", group]);
        }
        if let Some(provider) = &self.provider {
            id.extend(["/providers/", provider]);
        }
        let mut names = self.names.iter();
        for kind in &self.types {
            id.extend(["/", kind]);
            if let Some(name) = names.next() {
                id.extend(["/", name]);
            }
        }
        id
    }
}

/// Consumes a leading `keyword/value`.
fn take_keyed_segment<'p>(rest: &mut &[&'p str], keyword: &str) -> Option<&'p str> {
    match rest {
        [first, value, tail @ ..] if first.eq_ignore_ascii_case(keyword) => {
            *rest = tail;
            Some(value)
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn collections_actions_and_nested_resources_are_told_apart() {
        let id = "/SUBSCRIPTIONS/s/resourcegroups/g/providers/microsoft.compute/VirtualMachineScaleSets/web/virtualmachines/3";
        let one = Target::parse(id).expect("it has a subscription");
        assert_eq!(one.route(), "virtualmachinescalesets/virtualmachines");
        assert_eq!((one.name(), one.is_open()), ("3", false));
        let view = Target::parse(&format!("{id}/instanceView")).expect("as before");
        assert!(view.is_open());
        assert_eq!(view.parent(), one);
        assert_eq!(one.parent().name(), "web");
        assert_eq!(Target::parse("/metadata/identity"), None);
        let group = Target::parse("/subscriptions/s/resourceGroups/g").expect("as before");
        assert_eq!((group.group(), group.types.len()), ("g", 0));
    }
}
