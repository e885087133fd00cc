//! The Resource Manager: resolves a path's type, checks permissions and rate limits, and then
//! applies the type's rules.

use serde_json::json;

use crate::kind::Kind;
use crate::resources;
use crate::store::key;
use crate::throttle::Charge;
use crate::wire::api_version;
use crate::wire::http::{Method, Reply, Request, Target};
use crate::wire::problem::Problem;
use crate::world::{Call, World, is_upgrade};

/// The subject of a path.
enum About {
    /// A resource, or an action on it.
    One(Kind),
    /// The elements of a collection.
    Many(Kind),
    /// A location's operations, usages or sizes.
    Location,
    /// The subscription itself.
    Subscription,
}

impl World {
    /// Handles a request to the Resource Manager.
    pub(super) fn arm(&mut self, request: &Request) -> Result<Reply, Problem> {
        let Some(target) = Target::parse(&request.path) else {
            return Err(Problem::new(
                404,
                "InvalidResourceType",
                format!("There is nothing at '{}'.", request.path),
            ));
        };
        let route = target.route();
        let provider = target
            .provider
            .as_deref()
            .unwrap_or_default()
            .to_ascii_lowercase();
        let version = request
            .parameter("api-version")
            .unwrap_or_default()
            .to_owned();
        if let Some(listed) = self.list_permissions(request) {
            return listed;
        }
        if provider == "microsoft.managedidentity" && route == "userassignedidentities" {
            self.permit(request, &action_name(&target, request.method), &target.id())?;
            return self.deployments.answer_identity(request.method, &target);
        }
        let about = classify_path(&target, &provider, &route, &version)?;
        let action = action_name(&target, request.method);
        let principal = self.permit(request, &action, &target.id())?;
        self.permit_links(request, &action, &target.id())?;
        api_version::check(
            request.parameter("api-version"),
            &provider,
            &route,
            self.settings.lenient_versions,
        )?;
        let left = self.admit(request, &target, &about, &principal)?;
        let subject = match about {
            About::One(_) if target.is_open() || is_upgrade(&target) => target.parent(),
            _ => target.clone(),
        };
        let done = match about {
            About::Location => self.handle_location(request, &target, &version),
            About::Subscription if request.method == Method::Get => {
                Ok(Reply::json(200, subscription(&target.subscription)))
            }
            About::Subscription => Err(Problem::no_method(request.method.name())),
            About::One(kind) => {
                let call = Call {
                    request,
                    key: key(&subject.id()),
                    target,
                    kind,
                    version,
                };
                resources::answer(self, &call)
            }
            About::Many(kind) => {
                let call = Call {
                    request,
                    key: key(&target.parent().id()),
                    target,
                    kind,
                    version,
                };
                resources::list(self, &call)
            }
        };
        // Every response reports the remaining rate limits.
        match done {
            Ok(mut reply) => {
                reply.headers.extend(left);
                Ok(reply)
            }
            Err(mut problem) => {
                problem.headers.extend(left);
                Err(problem)
            }
        }
    }

    fn admit(
        &mut self,
        request: &Request,
        target: &Target,
        about: &About,
        principal: &str,
    ) -> Result<Vec<(&'static str, String)>, Problem> {
        let (kind, list) = match about {
            About::One(kind) => (Some(*kind), false),
            About::Many(kind) => (Some(*kind), true),
            About::Location if is_operation(target) => (None, false),
            About::Location => (Some(Kind::Any), false),
            About::Subscription => (Some(Kind::Any), false),
        };
        let resource = match about {
            // Run Commands and extensions use the buckets of their VM.
            _ if matches!(
                kind,
                Some(Kind::Command | Kind::InstanceCommand | Kind::Extension)
            ) =>
            {
                target.parent().id()
            }
            About::One(_) if target.is_open() || is_upgrade(target) => target.parent().id(),
            _ => target.id(),
        };
        let key = key(&resource);
        let route = target.route();
        let action = route.rsplit('/').next().filter(|_| target.is_open());
        let charge = Charge {
            method: request.method,
            kind,
            list,
            action: action.unwrap_or_default(),
            creates: self.store.get(&key).is_none(),
            key: &key,
            subscription: &target.subscription,
            principal,
        };
        match self.throttle.admit(&charge, self.now) {
            Ok(left) => Ok(left),
            Err(refused) => {
                let bare = self.dice.chance(500_000);
                let mut problem = refused.problem(&charge, bare);
                if let Some(seconds) = self.retry_after(refused.wait_ms.div_ceil(1000)) {
                    problem = problem.with("retry-after", seconds);
                }
                Err(problem)
            }
        }
    }

    /// Handles `/subscriptions/S/providers/Microsoft.Compute/locations/L/…` and similar paths.
    fn handle_location(
        &mut self,
        request: &Request,
        target: &Target,
        version: &str,
    ) -> Result<Reply, Problem> {
        let route = target.route();
        let family = target.types.get(1).map(|s| s.to_ascii_lowercase());
        match family.as_deref().unwrap_or(route.as_str()) {
            "operations" | "diskoperations" | "capsoperations" | "operationresults" => {
                self.poll(request, target.name(), version)
            }
            "usages" => Ok(resources::usages(self, request, target)),
            "publishers" | "checkpolicyrestrictions" => self.subscription.answer(request, target),
            "skus" => Ok(resources::skus(self, request)),
            other => Err(Problem::no_type(
                &format!("locations/{other}"),
                "Microsoft.Compute",
                version,
            )),
        }
    }

    fn poll(&mut self, request: &Request, id: &str, _version: &str) -> Result<Reply, Problem> {
        if request.method != Method::Get {
            return Err(Problem::no_method(request.method.name()));
        }
        let shown = |operation: &crate::operations::Operation| {
            let resource = self.store.get(&operation.key)?;
            Some(resources::show(self, resource, ""))
        };
        let mut reply = self.operations.poll(request, id, self.now, shown)?;
        let running = self
            .operations
            .get(id, self.now)
            .is_some_and(crate::operations::Operation::running);
        if running {
            if reply.status == 202 {
                let (url, monitor) = self.urls(request, id);
                reply = reply
                    .with("location", monitor)
                    .with("azure-asyncoperation", url);
            }
            if let Some(seconds) = self.poll_after(id) {
                reply = reply.with("retry-after", seconds);
            }
        }
        Ok(reply)
    }
}

/// Whether the path is a Compute operation, whose polls have their own limits. Usages and sizes
/// have none.
fn is_operation(target: &Target) -> bool {
    let compute = target.provider.as_deref();
    let compute = compute.is_some_and(|name| name.eq_ignore_ascii_case("Microsoft.Compute"));
    let family = target.types.get(1).map(|name| name.to_ascii_lowercase());
    let operations = ["operations", "diskoperations", "capsoperations"];
    compute && family.is_some_and(|family| operations.contains(&family.as_str()))
}

/// Determines the subject of a path.
fn classify_path(
    target: &Target,
    provider: &str,
    route: &str,
    version: &str,
) -> Result<About, Problem> {
    let known = match provider {
        "" if target.types.is_empty() && target.group.is_some() => {
            return Ok(About::One(Kind::Group));
        }
        "" if target.types.is_empty() => return Ok(About::Subscription),
        "" if route == "resourcegroups" => return Ok(About::Many(Kind::Group)),
        "" if route == "operationresults" => return Ok(About::Location),
        "" if route == "resources" => return Ok(About::Many(Kind::Any)),
        "microsoft.marketplaceordering" | "microsoft.policyinsights" => return Ok(About::Location),
        "microsoft.compute" | "microsoft.network" | "microsoft.insights" => {
            Kind::from_route(provider, route)
        }
        "" => {
            return Err(Problem::no_type(route, "Microsoft.Resources", version));
        }
        _ => {
            return Err(Problem::no_namespace(
                target.provider.as_deref().unwrap_or_default(),
            ));
        }
    };
    {
        let first = target.types.first().map(|s| s.to_ascii_lowercase());
        match first.as_deref() {
            Some("locations") => {
                // A location's VMs are an ordinary list.
                let inner = target.types.get(1).map(|s| s.to_ascii_lowercase());
                if target.types.len() == 2
                    && let Some(kind) = inner.and_then(|route| Kind::from_route(provider, &route))
                {
                    return Ok(About::Many(kind));
                }
                return Ok(About::Location);
            }
            Some("skus") if target.names.is_empty() => return Ok(About::Location),
            _ => {}
        }
    }
    match known {
        Some(kind) if !target.is_open() => Ok(About::One(kind)),
        Some(kind) => Ok(About::Many(kind)),
        None => {
            // An action must be preceded by a resource.
            let parent = target.parent();
            let named = target.is_open() && !parent.types.is_empty();
            let pair = !target.is_open() && target.types.len() > 1;
            let subject = if named {
                Kind::from_route(provider, &parent.route())
            } else if pair {
                Kind::from_route(provider, &parent.route()).filter(|_| is_upgrade(target))
            } else {
                None
            };
            let takes = |kind: &Kind| !named || resources::has_action(*kind, target);
            match subject.filter(takes) {
                Some(kind) => Ok(About::One(kind)),
                None => Err(Problem::no_type(
                    &target.types.join("/"),
                    target.provider.as_deref().unwrap_or_default(),
                    version,
                )),
            }
        }
    }
}

/// `Microsoft.Compute/disks/write`, as roles name it.
fn action_name(target: &Target, method: Method) -> String {
    let mut provider = target.provider.as_deref().unwrap_or("Microsoft.Resources");
    let mut types = target.types.clone();
    // The action of an extension resource names only its own provider and type.
    if let Some(at) = types
        .iter()
        .position(|kind| kind.eq_ignore_ascii_case("providers"))
        && let Some(own) = target.names.get(at)
    {
        provider = own;
        types.drain(..=at);
    }
    let verb = match method {
        Method::Get | Method::Head => "read",
        Method::Put | Method::Patch => "write",
        Method::Delete => "delete",
        Method::Post if target.route() == "checkpolicyrestrictions" => "read",
        Method::Post => "action",
    };
    if types.is_empty() {
        types.push("subscriptions/resourceGroups".to_owned());
    }
    format!("{provider}/{}/{verb}", types.join("/"))
}

/// The body of `GET /subscriptions/S`, which clients request to check that the subscription exists.
fn subscription(id: &str) -> serde_json::Value {
    json!({
        "id": format!("/subscriptions/{id}"),
        "subscriptionId": id,
        "displayName": "Simulated",
        "state": "Enabled",
        "tenantId": crate::services::identity::TENANT,
    })
}
