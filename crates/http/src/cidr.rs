//! Blocks of IP addresses.

use std::net::IpAddr;
use std::str::FromStr;

/// A block of addresses, `10.0.0.0/8`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CidrBlock {
    address: IpAddr,
    prefix: u8,
}

impl CidrBlock {
    /// Whether the block includes `address`.
    #[must_use]
    pub fn contains(&self, address: IpAddr) -> bool {
        let shift = |width: u8| u32::from(width.saturating_sub(self.prefix));
        match (self.address, address) {
            (IpAddr::V4(block), IpAddr::V4(address)) => {
                let differ = u32::from(block) ^ u32::from(address);
                differ.checked_shr(shift(32)).unwrap_or(0) == 0
            }
            (IpAddr::V6(block), IpAddr::V6(address)) => {
                let differ = u128::from(block) ^ u128::from(address);
                differ.checked_shr(shift(128)).unwrap_or(0) == 0
            }
            _ => false,
        }
    }
}

/// An invalid CIDR block.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{text:?} is not a valid address block: use CIDR notation, such as 10.0.0.0/8, or a single \
     address"
)]
pub struct BadBlock {
    text: String,
}

impl FromStr for CidrBlock {
    type Err = BadBlock;

    fn from_str(text: &str) -> Result<Self, BadBlock> {
        let bad = || BadBlock { text: text.into() };
        let (address, prefix) = text.split_once('/').unzip();
        let address: IpAddr = address.unwrap_or(text).parse().map_err(|_bad| bad())?;
        let width = if address.is_ipv4() { 32 } else { 128 };
        let prefix = prefix.map_or(Ok(width), |prefix| prefix.parse().map_err(|_bad| bad()))?;
        if prefix > width {
            return Err(bad());
        }
        Ok(Self { address, prefix })
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn cidr_blocks_can_cover_all_addresses_or_a_single_one() {
        let all: CidrBlock = "0.0.0.0/0".parse().expect("a block");
        assert!(all.contains(IpAddr::V4(Ipv4Addr::new(1, 2, 3, 4))));
        let one: CidrBlock = "1.2.3.4".parse().expect("a block");
        assert!(!one.contains(IpAddr::V4(Ipv4Addr::new(1, 2, 3, 5))));
        assert!("1.2.3.4/33".parse::<CidrBlock>().is_err());
    }
}
