//! Errors, with Azure's own codes, messages and headers.

use serde_json::{Value, json};

use crate::wire::http::{Content, Reply};

/// An error as Azure returns it in a response or a failed operation.
#[derive(Clone, Debug)]
pub struct Problem {
    /// The HTTP status. Polling a failed operation still returns 200.
    pub status: u16,
    /// The machine-readable code.
    pub code: String,
    /// The human-readable message.
    pub message: String,
    /// The target of the error.
    pub target: Option<Box<str>>,
    /// Nested errors.
    pub details: Vec<Value>,
    /// Omits the `error` envelope, as Compute sometimes does.
    pub bare: bool,
    /// Response headers.
    pub headers: Vec<(&'static str, String)>,
}

impl Problem {
    /// An error in Azure's usual envelope.
    #[must_use]
    pub fn new(status: u16, code: &str, message: impl Into<String>) -> Problem {
        Problem {
            status,
            code: code.to_owned(),
            message: message.into(),
            target: None,
            details: Vec::new(),
            bare: false,
            headers: Vec::new(),
        }
    }

    /// Sets the error's target.
    #[must_use]
    pub fn with_target(mut self, target: impl Into<String>) -> Problem {
        self.target = Some(target.into().into_boxed_str());
        self
    }

    /// Adds a header.
    #[must_use]
    pub fn with(mut self, name: &'static str, value: impl Into<String>) -> Problem {
        self.headers.push((name, value.into()));
        self
    }

    /// Adds a nested error.
    #[must_use]
    pub fn with_detail(mut self, detail: Value) -> Problem {
        self.details.push(detail);
        self
    }

    /// `{code, message, target?, details?}`.
    #[must_use]
    pub fn inner(&self) -> Value {
        let mut body = json!({"code": self.code, "message": self.message});
        if let Some(target) = &self.target {
            body["target"] = json!(target);
        }
        if !self.details.is_empty() {
            body["details"] = json!(self.details);
        }
        body
    }

    /// The complete response.
    #[must_use]
    pub fn reply(&self) -> Reply {
        let body = if self.bare {
            self.inner()
        } else {
            json!({"error": self.inner()})
        };
        Reply {
            status: self.status,
            headers: self.headers.clone(),
            content: Content::Json(body),
        }
    }

    // Errors from the Resource Manager itself.

    /// The resource does not exist.
    #[must_use]
    pub fn not_found(resource_type: &str, name: &str, group: &str) -> Problem {
        Problem::new(
            404,
            "ResourceNotFound",
            format!(
                "The Resource '{resource_type}/{name}' under resource group '{group}' was not found. \
                 For more details please go to https://aka.ms/ARMResourceNotFoundFix"
            ),
        )
        .with("x-ms-failure-cause", "gateway")
    }

    /// The resource group does not exist.
    #[must_use]
    pub fn no_group(group: &str) -> Problem {
        Problem::new(
            404,
            "ResourceGroupNotFound",
            format!("Resource group '{group}' could not be found."),
        )
        .with("x-ms-failure-cause", "gateway")
    }

    /// The parent of a nested resource does not exist.
    #[must_use]
    pub fn no_parent(child: &str, parent: &str) -> Problem {
        Problem::new(
            404,
            "ParentResourceNotFound",
            format!(
                "Failed to perform 'write' on resource(s) of type '{child}', because the parent \
                 resource '{parent}' could not be found."
            ),
        )
        .with("x-ms-failure-cause", "gateway")
    }

    /// A type that the provider does not have.
    #[must_use]
    pub fn no_type(resource_type: &str, namespace: &str, version: &str) -> Problem {
        Problem::new(
            404,
            "InvalidResourceType",
            format!(
                "The resource type '{resource_type}' could not be found in the namespace \
                 '{namespace}' for api version '{version}'."
            ),
        )
        .with("x-ms-failure-cause", "gateway")
    }

    /// The provider does not exist.
    #[must_use]
    pub fn no_namespace(namespace: &str) -> Problem {
        Problem::new(
            404,
            "InvalidResourceNamespace",
            format!("The resource namespace '{namespace}' is invalid."),
        )
        .with("x-ms-failure-cause", "gateway")
    }

    /// The resource type does not support the method.
    #[must_use]
    pub fn no_method(method: &str) -> Problem {
        Problem::new(
            405,
            "MethodNotAllowed",
            format!("The requested resource does not support http method '{method}'."),
        )
    }

    // Errors from Compute.

    /// The provider's own not-found error.
    #[must_use]
    pub fn no_entity() -> Problem {
        Problem::new(
            404,
            "NotFound",
            "The entity was not found in this Azure location.",
        )
    }

    /// A conflict between concurrent requests.
    #[must_use]
    pub fn conflict() -> Problem {
        Problem::new(
            409,
            "Conflict",
            "The request failed due to conflict with a concurrent request. To resolve it, please \
             refer to https://aka.ms/activitylog to get more details on the conflicting requests.",
        )
    }

    /// The network service's error for concurrent requests.
    #[must_use]
    pub fn another_operation(resource: &str, operation: &str) -> Problem {
        let busy = format!(
            "Another operation on this or dependent resource is in progress. To retrieve status of \
             the operation use uri: operations/{operation}."
        );
        Problem::new(409, "AnotherOperationInProgress", busy).with_target(resource)
    }

    /// A reference to a resource that is not ready yet.
    #[must_use]
    pub fn not_provisioned(referenced: &str) -> Problem {
        Problem::new(
            429,
            "RetryableError",
            "A retryable error occurred.",
        )
        .with_detail(serde_json::json!({
            "code": "ReferencedResourceNotProvisioned",
            "message": format!(
                "Cannot proceed with operation because resource {referenced} used by this resource is not in Succeeded state. Resource is in Updating state and the last operation that updated/is updating the resource is PutOperation."
            ),
        }))
    }

    /// A reference to a resource that does not exist.
    #[must_use]
    pub fn bad_reference(referenced: &str) -> Problem {
        Problem::new(
            400,
            "InvalidResourceReference",
            format!(
                "Resource {referenced} referenced by this resource was not found. Please make sure \
                 that the referenced resource exists, and that both resources are in the same region."
            ),
        )
    }

    /// An attempt to change a property that is immutable after creation.
    #[must_use]
    pub fn immutable_property(property: &str) -> Problem {
        Problem::new(
            409,
            "PropertyChangeNotAllowed",
            format!("Changing property '{property}' is not allowed."),
        )
        .with_target(property)
    }

    /// A required parameter is missing.
    #[must_use]
    pub fn required(path: &str) -> Problem {
        Problem::parameter(
            path,
            format!("Required parameter '{path}' is missing (null)."),
        )
    }

    /// The error that ends an operation when a newer request preempts it.
    #[must_use]
    pub fn preempted() -> Problem {
        Problem::new(
            409,
            "OperationPreempted",
            "Operation execution has been preempted by a more recent operation.",
        )
    }

    /// The operation is not allowed in the current state.
    #[must_use]
    pub fn not_allowed(message: impl Into<String>) -> Problem {
        Problem::new(409, "OperationNotAllowed", message)
    }

    /// A parameter is invalid.
    #[must_use]
    pub fn parameter(target: &str, message: impl Into<String>) -> Problem {
        Problem::new(400, "InvalidParameter", message).with_target(target)
    }

    /// The body does not match its type.
    #[must_use]
    pub fn bad_request(message: impl Into<String>) -> Problem {
        Problem::new(400, "BadRequest", message)
    }

    /// An `If-Match` or `If-None-Match` precondition failed.
    #[must_use]
    pub fn precondition(header: &str) -> Problem {
        Problem::new(
            412,
            "PreconditionFailed",
            format!("The precondition specified in the {header} header was not met."),
        )
    }
}
