// Fills in the form from a link such as /sign-in#TOKEN, which quickstart prints. The user still submits
// it: otherwise a link from another site could sign them in to someone else's account.

const token = location.hash.slice(1);
if (token.startsWith("oast_")) {
  history.replaceState(null, "", location.pathname + location.search);
  document.getElementById("token").value = token;
  document.querySelector("form.signin button").focus();
}
