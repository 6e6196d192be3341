export const api = "http://127.0.0.1:8000/ai-sdk/support";

// Return your login's token. A server with --no-login ignores it.
export const getToken = async () => "none";
