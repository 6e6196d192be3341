export const api = "http://127.0.0.1:8000/ai-sdk/support";

// Return your login's token. A server without --token-file or --authenticate ignores it.
export const getToken = async () => "none";
