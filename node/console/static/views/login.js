import { segmented } from "../components/page.js";
import { notice } from "../components/states.js";
import { FAST_MS, useQuery } from "../lib/query.js";
import { endNotice, loadSession, session, signIn, signOutFailure } from "../lib/session.js";
import { signInFailure, startSignIn } from "../lib/single-sign-on.js";
import { useStore } from "../lib/store.js";
import { html, useEffect, useState } from "../lib/ui.js";

/** @param {{nodeId: number}} props */
export function Login({ nodeId }) {
  const singleSignOn = session.value?.single_sign_on;
  const unavailable = session.value?.session_unavailable;
  const ended = useStore(endNotice);
  const why = unavailable ?? ended;
  useQuery(unavailable ? [] : null, loadSession, FAST_MS); // The session may yet recover.
  useEffect(() => {
    document.title = "Sign in · quorumq";
  }, []);
  return html`<main class="standalone login card">
    <div class="brand"><img src="logo.svg" alt="" width="26" height="26" />quorumq</div>
    <div><h1>Sign in</h1><p class="muted">Node ${nodeId} at ${location.host}</p></div>
    ${
      signOutFailure
        ? notice("critical", `Not signed out everywhere: ${signOutFailure}.`)
        : why && notice("warning", `${why[0].toUpperCase()}${why.slice(1)}.`)
    }
    ${singleSignOn && html`<${SingleSignOn} />`}
    ${singleSignOn !== "only" && html`<${PasswordForm} isPrimary=${!singleSignOn} />`}
  </main>`;
}

function SingleSignOn() {
  const failure = useStore(signInFailure);
  /** @param {SubmitEvent} event */
  function onSubmit(event) {
    event.preventDefault();
    signInFailure.set("");
    startSignIn().catch((error) => signInFailure.set(`Single sign-on failed: ${error.message}`));
  }
  return html`<form onSubmit=${onSubmit}>
    ${failure && notice("critical", failure)}
    <button type="submit" class="primary">Sign in with single sign-on</button>
  </form>`;
}

/** @param {{isPrimary: boolean}} props */
function PasswordForm({ isPrimary }) {
  const [method, setMethod] = useState("password");
  const [error, setError] = useState("");
  const [busy, setBusy] = useState(false);
  useEffect(() => {
    document.querySelector("input")?.focus();
  }, [method]);

  /** @param {SubmitEvent & {currentTarget: HTMLFormElement}} event */
  async function onSubmit(event) {
    event.preventDefault();
    const form = new FormData(event.currentTarget);
    const [user, password, token] = ["user", "password", "token"].map((it) => String(form.get(it)));
    setBusy(true);
    try {
      await signIn(method === "token" ? { token: token.trim() } : { user: user.trim(), password });
      // Reloading discards what was loaded with the rights of a previous login.
      location.reload();
    } catch (failure) {
      setError(/** @type {Error} */ (failure).message);
      setBusy(false);
    }
  }
  /** @type {(name: string, label: string, type: string, autocomplete: string) => import("../lib/ui.js").Content} */
  const field = (name, label, type, autocomplete) =>
    html`<div class="field" key=${name}>
      <label for=${name}>${label}</label>
      <input id=${name} name=${name} type=${type} autocomplete=${autocomplete} required />
    </div>`;
  return html`${segmented("Method", { password: "User and password", token: "Token" }, method, setMethod)}
    <form onSubmit=${onSubmit}>
      ${
        method === "token"
          ? field("token", "API token, root token or JWT", "password", "off")
          : [
              field("user", "User", "text", "username"),
              field("password", "Password", "password", "current-password"),
            ]
      }
      ${error && notice("critical", error)}
      <button type="submit" class=${isPrimary ? "primary" : undefined} disabled=${busy}>Sign in</button>
    </form>`;
}
