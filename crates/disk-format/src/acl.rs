//! POSIX access control lists (ACLs), which Linux stores as extended attributes.
//!
//! An ACL names users and groups by number. Layers hold the image's numbers, and files on a worker
//! the host's, as with owners. Dropping an ACL is never harmless: its mask becomes the permission of
//! the file's group.

/// The attribute that holds a file's own ACL.
pub const ACCESS: &str = "system.posix_acl_access";
/// The attribute that holds the ACL which a directory gives to new files.
pub const DEFAULT: &str = "system.posix_acl_default";

const ATTRIBUTE_VERSION: u32 = 2;
const EXT4_VERSION: u32 = 1;
/// The ID of an entry that names no user or group.
const NO_ID: u32 = u32::MAX;

const OWNER: u16 = 0x01;
const USER: u16 = 0x02;
const OWNING_GROUP: u16 = 0x04;
const GROUP: u16 = 0x08;
const MASK: u16 = 0x10;
const OTHER: u16 = 0x20;

/// The entries of an ACL, in the kernel's order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PosixAcl(Vec<AclEntry>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct AclEntry {
    tag: u16,
    /// Present for a named user or group.
    id: Option<u32>,
    permissions: u16,
}

/// Whether an extended attribute holds an ACL.
pub fn is_acl(name: &str) -> bool {
    name == ACCESS || name == DEFAULT
}

impl PosixAcl {
    /// Reads the value of an extended attribute.
    pub fn from_attribute(value: &[u8]) -> Option<PosixAcl> {
        PosixAcl::read(value, ATTRIBUTE_VERSION)
    }

    /// Reads the form that ext4 stores, in which only named entries have an ID.
    pub fn from_ext4(value: &[u8]) -> Option<PosixAcl> {
        PosixAcl::read(value, EXT4_VERSION)
    }

    fn read(value: &[u8], version: u32) -> Option<PosixAcl> {
        let mut rest = value.strip_prefix(&version.to_le_bytes())?;
        let mut entries = Vec::new();
        while !rest.is_empty() {
            let (&[a, b, c, d], after) = rest.split_first_chunk()?;
            let (tag, permissions) = (u16::from_le_bytes([a, b]), u16::from_le_bytes([c, d]));
            let is_named = matches!(tag, USER | GROUP);
            let mut id = None;
            rest = after;
            if is_named || version == ATTRIBUTE_VERSION {
                let (number, after) = rest.split_first_chunk()?;
                id = is_named.then_some(u32::from_le_bytes(*number));
                rest = after;
            }
            entries.push(AclEntry {
                tag,
                id,
                permissions,
            });
        }
        Some(PosixAcl(entries))
    }

    /// Reads the text that tar archives hold, such as `user::rw-,user:33:r--,...`. A name must be
    /// followed by its number, as in `user:www-data:r--:33`.
    pub fn from_text(text: &str) -> Option<PosixAcl> {
        let entry = |text: &str| {
            let mut fields = text.split(':');
            let (kind, who, letters) = (fields.next()?, fields.next()?, fields.next()?);
            let id = match who {
                "" => None,
                who => Some(fields.next().unwrap_or(who).parse().ok()?),
            };
            let tag = match (kind, id) {
                ("user", None) => OWNER,
                ("user", Some(_)) => USER,
                ("group", None) => OWNING_GROUP,
                ("group", Some(_)) => GROUP,
                ("mask", None) => MASK,
                ("other", None) => OTHER,
                _ => return None,
            };
            let bit = |letter: char| u16::from(letters.contains(letter));
            Some(AclEntry {
                tag,
                id,
                permissions: bit('r') << 2 | bit('w') << 1 | bit('x'),
            })
        };
        let entries = text.split([',', '\n']).filter(|entry| !entry.is_empty());
        let mut entries: Vec<AclEntry> = entries.map(entry).collect::<Option<_>>()?;
        entries.sort();
        Some(PosixAcl(entries))
    }

    /// The text that [`PosixAcl::from_text`] reads.
    pub fn to_text(&self) -> String {
        let entries = self.0.iter().map(|entry| {
            let kind = match entry.tag {
                OWNER | USER => "user",
                OWNING_GROUP | GROUP => "group",
                MASK => "mask",
                _ => "other",
            };
            let who = entry.id.map(|id| id.to_string()).unwrap_or_default();
            let letters = [(4, 'r'), (2, 'w'), (1, 'x')].map(|(bit, letter)| {
                let is_set = entry.permissions & bit != 0;
                if is_set { letter } else { '-' }
            });
            format!("{kind}:{who}:{}", String::from_iter(letters))
        });
        entries.collect::<Vec<_>>().join(",")
    }

    /// The value of its extended attribute.
    pub fn to_attribute(&self) -> Vec<u8> {
        let mut value = ATTRIBUTE_VERSION.to_le_bytes().to_vec();
        for entry in &self.0 {
            value.extend(entry.tag.to_le_bytes());
            value.extend(entry.permissions.to_le_bytes());
            value.extend(entry.id.unwrap_or(NO_ID).to_le_bytes());
        }
        value
    }

    /// Translates the users and groups that it names; `None` if one has no translation.
    pub fn map_ids(mut self, translate: impl Fn(u32) -> Option<u32>) -> Option<PosixAcl> {
        for id in self.0.iter_mut().flat_map(|entry| &mut entry.id) {
            *id = translate(*id)?;
        }
        Some(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "user::rw-,user:33:rw-,group::---,mask::rw-,other::---";

    #[test]
    fn the_three_forms_describe_the_same_acl() {
        let on_disk = [
            1, 0, 0, 0, 1, 0, 6, 0, 2, 0, 6, 0, 33, 0, 0, 0, 4, 0, 0, 0, 16, 0, 6, 0, 32, 0, 0, 0,
        ];
        let acl = PosixAcl::from_ext4(&on_disk).unwrap();
        assert_eq!(acl.to_text(), TEXT);
        assert_eq!(PosixAcl::from_attribute(&acl.to_attribute()).unwrap(), acl);
        let named = "user::rw-,group::---,other::---,user:www-data:rw-:33,mask::rw-";
        assert_eq!(PosixAcl::from_text(named).unwrap(), acl);
        assert_eq!(PosixAcl::from_ext4(&on_disk[..14]), None);
        assert_eq!(PosixAcl::from_text("user:www-data:rw-"), None);
    }

    #[test]
    fn only_named_entries_are_translated() {
        let acl = PosixAcl::from_text(TEXT).unwrap();
        let moved = acl.clone().map_ids(|id| Some(id + 1000)).unwrap();
        assert_eq!(moved.to_text(), TEXT.replace("33", "1033"));
        assert_eq!(acl.map_ids(|id| id.checked_sub(1000)), None);
    }
}
