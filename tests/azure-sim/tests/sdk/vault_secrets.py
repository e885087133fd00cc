"""Secrets of a key vault: set, read, list, disable, delete, and who may."""

import os

from azure.core.exceptions import HttpResponseError, ResourceNotFoundError
from azure.keyvault.secrets import SecretClient
from farm import Farm

farm = Farm("Vault-RG")
vault = SecretClient(
    vault_url=farm.base,
    credential=farm.credential,
    # The vault is called localhost here, and its tokens are for Azure's.
    verify_challenge_resource=False,
    connection_verify=os.environ["SIM_CA"],
)

first = vault.set_secret("Deploy-Key", "one", content_type="text/plain", tags={"team": "shop"})
second = vault.set_secret("deploy-key", "two")
assert first.properties.version != second.properties.version
newest = vault.get_secret("DEPLOY-KEY")
assert newest.value == "two" and newest.properties.enabled, newest
older = vault.get_secret("deploy-key", first.properties.version)
assert older.value == "one" and older.properties.content_type == "text/plain", older
assert older.properties.tags == {"team": "shop"}, older.properties.tags

for number in range(60):
    vault.set_secret(f"many-{number:02}", "x")
listed = [one.name for one in vault.list_properties_of_secrets()]
assert len(listed) == 61 and listed == sorted(listed, key=str.lower), listed

vault.update_secret_properties("many-00", enabled=False)
try:
    vault.get_secret("many-00")
    raise AssertionError("a disabled secret was read")
except HttpResponseError as error:
    assert error.status_code == 403, error

gone = vault.begin_delete_secret("many-01").result()
assert gone.name == "many-01" and gone.recovery_id, gone
try:
    vault.get_secret("many-01")
    raise AssertionError("a deleted secret was read")
except ResourceNotFoundError:
    pass
farm.finish()
