// Stands in for next/link and next/navigation. Like them, it changes the address without loading the page again.
import {useSyncExternalStore} from "react";

function subscribe(listener) {
  addEventListener("popstate", listener);
  return () => removeEventListener("popstate", listener);
}

const navigateBy = method => url => {
  history[method](null, "", url);
  dispatchEvent(new Event("popstate"));
};
const router = {push: navigateBy("pushState"), replace: navigateBy("replaceState")};

export const useRouter = () => router;
export const useSearchParams = () => new URLSearchParams(useSyncExternalStore(subscribe, () => location.search));

export default function Link({href, children}) {
  return <a href={href} onClick={event => { event.preventDefault(); router.push(href); }}>{children}</a>;
}
