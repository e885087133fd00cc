//! The resource types and their static properties.

use crate::wire::http::Target;

/// A type of resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// Any resource in a group, as an element of its resource list.
    Any,
    /// A resource group.
    Group,
    /// A managed disk.
    Disk,
    /// A snapshot of a disk.
    Snapshot,
    /// A managed image.
    Image,
    /// A gallery.
    Gallery,
    /// An image definition in a gallery.
    Definition,
    /// A version of a definition.
    Version,
    /// A virtual machine.
    Machine,
    /// A scale set.
    Set,
    /// An instance of a scale set.
    Instance,
    /// A managed Run Command of a machine.
    Command,
    /// A managed Run Command of a scale set's instance.
    InstanceCommand,
    /// An extension of a machine.
    Extension,
    /// A data collection rule.
    Rule,
    /// The association of such a rule with a VM or scale set.
    Association,
    /// A virtual network.
    Network,
    /// A part of a virtual network.
    Subnet,
    /// A network interface.
    Interface,
    /// A public address.
    Address,
    /// A network security group.
    Firewall,
    /// A rule of a network security group.
    SecurityRule,
    /// An application security group.
    ApplicationGroup,
    /// A range of public addresses.
    Prefix,
    /// A NAT gateway.
    NatGateway,
    /// A load balancer.
    Balancer,
    /// A backend pool of a load balancer.
    Pool,
    /// An Application Gateway, whose pools are part of its body.
    Gateway,
}

/// Normalises a region's name: `West Europe` is `westeurope`.
#[must_use]
pub fn region(name: &str) -> String {
    let kept = name.chars().filter(|c| !c.is_whitespace());
    kept.collect::<String>().to_ascii_lowercase()
}

impl Kind {
    /// The kind for a lower-case provider and route.
    #[must_use]
    pub fn from_route(provider: &str, route: &str) -> Option<Kind> {
        Some(match (provider, route) {
            ("microsoft.compute", "disks") => Kind::Disk,
            ("microsoft.compute", "snapshots") => Kind::Snapshot,
            ("microsoft.compute", "images") => Kind::Image,
            ("microsoft.compute", "galleries") => Kind::Gallery,
            ("microsoft.compute", "galleries/images") => Kind::Definition,
            ("microsoft.compute", "galleries/images/versions") => Kind::Version,
            ("microsoft.compute", "virtualmachines") => Kind::Machine,
            ("microsoft.compute", "virtualmachinescalesets") => Kind::Set,
            ("microsoft.compute", "virtualmachinescalesets/virtualmachines") => Kind::Instance,
            ("microsoft.compute", "virtualmachines/runcommands") => Kind::Command,
            ("microsoft.compute", "virtualmachinescalesets/virtualmachines/runcommands") => {
                Kind::InstanceCommand
            }
            ("microsoft.compute", "virtualmachines/extensions") => Kind::Extension,
            ("microsoft.insights", "datacollectionrules") => Kind::Rule,
            // An association is a resource of another provider, below the one that it applies to.
            (
                "microsoft.compute",
                "virtualmachines/providers/datacollectionruleassociations"
                | "virtualmachinescalesets/providers/datacollectionruleassociations",
            ) => Kind::Association,
            ("microsoft.network", "virtualnetworks") => Kind::Network,
            ("microsoft.network", "virtualnetworks/subnets") => Kind::Subnet,
            ("microsoft.network", "networkinterfaces") => Kind::Interface,
            ("microsoft.network", "publicipaddresses") => Kind::Address,
            ("microsoft.network", "networksecuritygroups") => Kind::Firewall,
            ("microsoft.network", "networksecuritygroups/securityrules") => Kind::SecurityRule,
            ("microsoft.network", "applicationsecuritygroups") => Kind::ApplicationGroup,
            ("microsoft.network", "publicipprefixes") => Kind::Prefix,
            ("microsoft.network", "natgateways") => Kind::NatGateway,
            ("microsoft.network", "loadbalancers") => Kind::Balancer,
            ("microsoft.network", "loadbalancers/backendaddresspools") => Kind::Pool,
            ("microsoft.network", "applicationgateways") => Kind::Gateway,
            _ => return None,
        })
    }

    /// The value of a body's `type` field.
    #[must_use]
    pub fn type_name(self) -> &'static str {
        match self {
            Kind::Any => "",
            Kind::Group => "Microsoft.Resources/resourceGroups",
            Kind::Disk => "Microsoft.Compute/disks",
            Kind::Snapshot => "Microsoft.Compute/snapshots",
            Kind::Image => "Microsoft.Compute/images",
            Kind::Gallery => "Microsoft.Compute/galleries",
            Kind::Definition => "Microsoft.Compute/galleries/images",
            Kind::Version => "Microsoft.Compute/galleries/images/versions",
            Kind::Machine => "Microsoft.Compute/virtualMachines",
            Kind::Set => "Microsoft.Compute/virtualMachineScaleSets",
            Kind::Instance => "Microsoft.Compute/virtualMachineScaleSets/virtualMachines",
            Kind::Command => "Microsoft.Compute/virtualMachines/runCommands",
            Kind::InstanceCommand => {
                "Microsoft.Compute/virtualMachineScaleSets/virtualMachines/runCommands"
            }
            Kind::Extension => "Microsoft.Compute/virtualMachines/extensions",
            Kind::Rule => "Microsoft.Insights/dataCollectionRules",
            Kind::Association => "Microsoft.Insights/dataCollectionRuleAssociations",
            Kind::Network => "Microsoft.Network/virtualNetworks",
            Kind::Subnet => "Microsoft.Network/virtualNetworks/subnets",
            Kind::Interface => "Microsoft.Network/networkInterfaces",
            Kind::Address => "Microsoft.Network/publicIPAddresses",
            Kind::Firewall => "Microsoft.Network/networkSecurityGroups",
            Kind::SecurityRule => "Microsoft.Network/networkSecurityGroups/securityRules",
            Kind::ApplicationGroup => "Microsoft.Network/applicationSecurityGroups",
            Kind::Prefix => "Microsoft.Network/publicIPPrefixes",
            Kind::NatGateway => "Microsoft.Network/natGateways",
            Kind::Balancer => "Microsoft.Network/loadBalancers",
            Kind::Pool => "Microsoft.Network/loadBalancers/backendAddressPools",
            Kind::Gateway => "Microsoft.Network/applicationGateways",
        }
    }

    /// The name of the body's type in `contract/schema.json`.
    #[must_use]
    pub fn schema(self) -> &'static str {
        match self {
            Kind::Disk => "disks",
            Kind::Snapshot => "snapshots",
            Kind::Image => "images",
            Kind::Gallery => "galleries",
            Kind::Definition => "galleries/images",
            Kind::Version => "galleries/images/versions",
            Kind::Machine => "virtualmachines",
            Kind::Set => "virtualmachinescalesets",
            Kind::Instance => "virtualmachinescalesets/virtualmachines",
            Kind::Command => "virtualmachines/runcommands",
            Kind::InstanceCommand => "virtualmachinescalesets/virtualmachines/runcommands",
            Kind::Extension => "virtualmachines/extensions",
            // Bodies of non-Compute types are accepted without validation.
            Kind::Any
            | Kind::Group
            | Kind::Rule
            | Kind::Association
            | Kind::Network
            | Kind::Subnet
            | Kind::Interface
            | Kind::Address
            | Kind::Firewall
            | Kind::SecurityRule
            | Kind::ApplicationGroup
            | Kind::Prefix
            | Kind::NatGateway
            | Kind::Balancer
            | Kind::Gateway
            | Kind::Pool => "",
        }
    }

    /// Determines the URL at which its operations are polled.
    #[must_use]
    pub fn family(self) -> Family {
        match self {
            Kind::Disk | Kind::Snapshot => Family::Disk,
            Kind::Gallery | Kind::Definition | Kind::Version => Family::Gallery,
            kind if kind.is_network() => Family::Network,
            _ => Family::Compute,
        }
    }

    /// Whether a newer write preempts a running operation.
    #[must_use]
    pub fn preempts(self) -> bool {
        matches!(self, Kind::Machine | Kind::Set)
    }

    /// Whether it is one of the network's stubs.
    #[must_use]
    pub fn is_network(self) -> bool {
        self.type_name().starts_with("Microsoft.Network/")
    }

    /// Whether bodies carry an ETag.
    #[must_use]
    pub fn has_etag(self) -> bool {
        matches!(
            self,
            Kind::Machine | Kind::Set | Kind::Instance | Kind::Interface | Kind::Pool
        )
    }

    /// The id of a new resource, with the types in Azure's casing and the names in the caller's.
    #[must_use]
    pub fn id(self, target: &Target) -> String {
        let mut canonical = target.clone();
        if let Some((provider, types)) = self.type_name().split_once('/')
            && target.provider.is_some()
            && self != Kind::Association
        {
            canonical.provider = Some(provider.to_owned());
            canonical.types = types.split('/').map(str::to_owned).collect();
        }
        canonical.id()
    }
}

/// What kind of URL an operation has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Family {
    /// VMs, scale sets, images.
    Compute,
    /// Disks and snapshots.
    Disk,
    /// Galleries.
    Gallery,
    /// Operations of the network stubs.
    Network,
}

impl Family {
    /// The URL path segment.
    #[must_use]
    pub fn segment(self) -> &'static str {
        match self {
            Family::Compute | Family::Network => "operations",
            Family::Disk => "DiskOperations",
            Family::Gallery => "capsOperations",
        }
    }
}
